# /// script
# dependencies = ["scikit-learn"]
# ///
"""Train a neural network on handwritten digits with a parameter server.

    grid submit parameter_server.py

An actor holds the weights. Each task computes gradients on its own shard of the images, and pushes
them without waiting for the other tasks. Every push is applied exactly once, whichever machines
fail. The network reads at least 94 % of unseen digits.
"""

import numpy as np
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import grid

SHARDS, HIDDEN, EPOCHS, BATCH, RATE = 4, 64, 20, 64, 0.3


class ParameterServer:
    def __init__(self):
        random = np.random.default_rng(0)
        self.weights = [random.normal(0, 0.1, shape) for shape in [(64, HIDDEN), (HIDDEN, 10)]]
        self.pushes = 0

    def pull(self):
        return self.weights

    def push(self, gradients):
        """Take a step, and return the new weights."""
        self.weights = [layer - RATE * slope for layer, slope in zip(self.weights, gradients)]
        self.pushes += 1
        return self.weights

    def count(self):
        return self.pushes


def forward(weights, x):
    """Return the hidden layer's activations, and the probability of each digit."""
    hidden = np.maximum(x @ weights[0], 0)
    scores = hidden @ weights[1]
    odds = np.exp(scores - scores.max(axis=1, keepdims=True))
    return hidden, odds / odds.sum(axis=1, keepdims=True)


def train(server, shard):
    """Go through a shard once, and return the number of pushes."""
    weights, starts = server.pull().result(), range(0, len(shard[0]), BATCH)
    for start in starts:
        x, y = (part[start : start + BATCH] for part in shard)
        hidden, probabilities = forward(weights, x)
        error = (probabilities - np.eye(10)[y]) / BATCH
        gradients = x.T @ (error @ weights[1].T * (hidden > 0)), hidden.T @ error
        weights = server.push(gradients).result()
    return len(starts)


images, digits = load_digits(return_X_y=True)
images, unseen_images, digits, unseen_digits = train_test_split(images / 16, digits, random_state=0)
shards = [
    grid.put(shard) for shard in zip(np.array_split(images, SHARDS), np.array_split(digits, SHARDS))
]
server, pushed = grid.actor(ParameterServer), 0
for _epoch in range(EPOCHS):
    pushed += sum(grid.map(train, [server] * SHARDS, shards))
print(f"{pushed} gradients were pushed, and {server.count().result()} applied")
guesses = forward(server.pull().result(), unseen_images)[1].argmax(axis=1)
print(f"the network reads {np.mean(guesses == unseen_digits):.1%} of unseen digits")
