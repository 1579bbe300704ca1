"""Each task fits the same model object, and the script refits it on all the data."""

from multiprocessing import Pool

import numpy as np


class Ridge:
    def __init__(self, alpha):
        self.alpha = alpha
        self.coef_ = None

    def fit(self, x, y):
        self.coef_ = np.linalg.solve(x.T @ x + self.alpha * np.eye(x.shape[1]), x.T @ y)
        return self

    def predict(self, x):
        return x @ self.coef_


def fold_error(model, x, y, test):
    train = np.setdiff1d(np.arange(len(y)), test)
    model.fit(x[train], y[train])
    return float(np.mean((model.predict(x[test]) - y[test]) ** 2))


if __name__ == "__main__":
    rng = np.random.default_rng(0)
    x = rng.normal(size=(60, 3))
    y = x @ np.array([1.5, -2.0, 0.5]) + rng.normal(scale=0.1, size=60)
    model = Ridge(alpha=0.5)
    folds = np.array_split(np.arange(len(y)), 4)
    with Pool(2) as pool:
        errors = pool.starmap(fold_error, [(model, x, y, fold) for fold in folds])
    print(f"alpha={model.alpha} mse={np.mean(errors):.4f}")
    model.fit(x, y)
    print("coefficients:", model.coef_.round(2))
