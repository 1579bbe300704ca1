"""The tasks increment a global counter and return how many evaluations they added to it."""

from multiprocessing import Pool

evaluations = 0


def f(x):
    global evaluations
    evaluations += 1
    return x**3 - 6 * x + 2


def newton(x):
    before = evaluations
    while abs(value := f(x)) > 1e-10:
        x -= value * 1e-6 / (f(x + 1e-6) - value)
    return x, evaluations - before


if __name__ == "__main__":
    guesses = [-4.0, 0.0, 2.0, 10.0]
    with Pool() as pool:
        for i, (root, cost) in enumerate(pool.imap(newton, guesses)):
            print(f"from {guesses[i]:5.1f}: {root:9.6f} after {cost} evaluations")
    print("residual at the last root is small:", abs(f(root)) < 1e-9)
