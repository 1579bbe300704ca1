"""The tasks pay down the balance field of their dataclass."""

from dataclasses import dataclass, field
from multiprocessing import Pool


@dataclass
class Loan:
    borrower: str
    principal: float
    rate: float
    payment: float
    balance: float = field(init=False)

    def __post_init__(self):
        self.balance = self.principal

    def repay(self):
        months = 0
        while self.balance > 0:
            self.balance += self.balance * self.rate / 12 - self.payment
            months += 1
        return months


if __name__ == "__main__":
    loans = [Loan("Ada", 9000, 0.05, 250), Loan("Ben", 15000, 0.07, 300), Loan("Cy", 800, 0.2, 60)]
    with Pool(2) as pool:
        pending = [pool.apply_async(loan.repay) for loan in loans]
        for loan, result in zip(loans, pending, strict=True):
            print(f"{loan.borrower} repays in {result.get()} months")
    print("total lent:", sum(loan.principal for loan in loans))
