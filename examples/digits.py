# /// script
# dependencies = ["scikit-learn"]
# ///
"""Learn to read handwritten digits in two ways, and test both on digits that they haven't seen.

    grid submit digits.py

scikit-learn's own search, with the grid as joblib's backend, gets at least 98 % right. A small
neural network, whose gradients are computed shard by shard on the grid, gets at least 95 %.
"""

import joblib
import numpy as np
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV, train_test_split
from sklearn.svm import SVC

import grid

SHARDS, HIDDEN, STEPS, RATE, MOMENTUM = 6, 64, 80, 0.5, 0.9

images, digits = load_digits(return_X_y=True)
images, unseen_images, digits, unseen_digits = train_test_split(images / 16, digits, random_state=0)

with joblib.parallel_config(backend="grid"):
    search = GridSearchCV(SVC(), {"C": [1, 10], "gamma": [0.02, 0.1, 0.3]}, cv=3)
    search.fit(images, digits)
score = search.score(unseen_images, unseen_digits)
print(f"SVC with {search.best_params_} reads {score:.1%} of unseen digits")


def forward(weights, x):
    """Return the hidden layer's activations, and the probability of each digit."""
    hidden = np.maximum(x @ weights[0], 0)
    scores = hidden @ weights[1]
    odds = np.exp(scores - scores.max(axis=1, keepdims=True))
    return hidden, odds / odds.sum(axis=1, keepdims=True)


def gradient(shard, weights):
    """Return one shard's cross-entropy loss, and the loss's gradient for each layer."""
    x, y = shard
    hidden, probabilities = forward(weights, x)
    error = probabilities - np.eye(10)[y]
    loss = -np.log(probabilities[np.arange(len(y)), y]).sum()
    return loss, x.T @ (error @ weights[1].T * (hidden > 0)), hidden.T @ error


# Each shard is sent to a machine only once. A step sends only the weights and gradients.
shards = [
    grid.put(shard) for shard in zip(np.array_split(images, SHARDS), np.array_split(digits, SHARDS))
]
random = np.random.default_rng(0)
weights = [random.normal(0, 0.1, shape) for shape in [(64, HIDDEN), (HIDDEN, 10)]]
speeds = [0, 0]
for step in range(1, STEPS + 1):
    gradients = grid.map(gradient, shards, [weights] * SHARDS)
    loss, *slopes = (sum(parts) / len(digits) for parts in zip(*gradients))
    speeds = [MOMENTUM * speed - RATE * slope for speed, slope in zip(speeds, slopes)]
    weights = [layer + speed for layer, speed in zip(weights, speeds)]
    if step % 20 == 0:
        print(f"step {step}: loss {loss:.3f}")
guesses = forward(weights, unseen_images)[1].argmax(axis=1)
print(f"the network reads {np.mean(guesses == unseen_digits):.1%} of unseen digits")
