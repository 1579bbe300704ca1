"""Each task resets the backtester's cash and position, then trades with them."""

import math
from multiprocessing import Pool


class Backtester:
    def __init__(self, symbol, prices, capital=1000.0):
        self.symbol = symbol
        self.prices = prices
        self.capital = capital
        self.results = {}

    def run(self, window):
        self.cash, self.shares = self.capital, 0.0
        for day in range(window, len(self.prices)):
            price = self.prices[day]
            average = sum(self.prices[day - window : day]) / window
            if price > average and self.cash:
                self.cash, self.shares = 0.0, self.cash / price
            elif price < average and self.shares:
                self.cash, self.shares = self.shares * price, 0.0
        return self.cash + self.shares * self.prices[-1]

    def optimise(self, windows):
        with Pool(2) as pool:
            self.results = dict(zip(windows, pool.map(self.run, windows), strict=True))

    def summary(self):
        print(f"{self.symbol}, {len(self.prices)} days")
        for window, value in self.results.items():
            print(f"  window {window:2d}: {value / self.capital - 1:+.1%}")


if __name__ == "__main__":
    tester = Backtester("ACME", [50 + 6 * math.sin(day / 7) + day / 20 for day in range(150)])
    tester.optimise([3, 8, 15, 30])
    tester.summary()
