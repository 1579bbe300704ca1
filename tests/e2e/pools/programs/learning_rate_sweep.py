"""Each task writes its learning rate into the shared argparse namespace."""

import argparse
from multiprocessing import Pool


def train(args, lr):
    args.lr = lr
    weight = args.init
    for _ in range(args.epochs):
        weight -= args.lr * 2 * (weight - 3.0)
    return (weight - 3.0) ** 2


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--name", default="quadratic")
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--init", type=float, default=0.0)
    parser.add_argument("--rates", type=float, nargs="+", default=[0.01, 0.05, 0.1, 0.2])
    args = parser.parse_args([])

    with Pool(2) as pool:
        losses = pool.starmap(train, [(args, lr) for lr in args.rates])

    print(f"{args.name}: {args.epochs} epochs")
    for lr, loss in zip(args.rates, losses, strict=True):
        print(f"lr={lr:<5} loss={loss:.6f}")


if __name__ == "__main__":
    main()
