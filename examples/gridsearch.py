# /// script
# dependencies = ["scikit-learn"]
# ///
"""Find the best parameters of a classifier for handwritten digits.

Each combination of parameters is cross-validated in a separate task.

    grid submit gridsearch.py
"""

from sklearn.datasets import load_digits
from sklearn.model_selection import ParameterGrid, cross_val_score
from sklearn.svm import SVC

import grid

images, digits = load_digits(return_X_y=True)


def score(parameters):
    return cross_val_score(SVC(**parameters), images, digits, cv=3).mean()


candidates = list(ParameterGrid({"C": [0.1, 1, 10], "gamma": [0.0001, 0.001, 0.01]}))
scores = list(grid.map(score, candidates))
for value, parameters in sorted(zip(scores, candidates), key=lambda row: -row[0]):
    print(f"{value:.4f} {parameters}")
