# /// script
# dependencies = ["torch", "numpy"]
# ///
"""Train a PyTorch model in a task that fails halfway, and continues from its last checkpoint.

    grid submit torch_checkpoints.py

The task saves the state dictionaries of the model, the optimiser and the scheduler after each
epoch. The script trains twice, with and without a failure, and compares the weights. It prints:

    resumed at epoch 5 with the same weights: True
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import grid


def train(epochs, fails_at=None):
    torch.manual_seed(0)
    x = torch.randn(256, 4)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
    model = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.5)

    first, saved = grid.resume((0, None))
    if saved:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        scheduler.load_state_dict(saved["scheduler"])

    for epoch in range(first, epochs):
        if epoch == fails_at and grid.context().attempt == 0:
            raise OSError("the disk had a hiccup")
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
        scheduler.step()
        saved = {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
            "scheduler": scheduler.state_dict(),
        }
        grid.checkpoint((epoch + 1, saved))
    return first, model[0].weight.tolist()


_, expected = grid.submit(train, 8).result()
first, weights = grid.options(retries=1).submit(train, 8, fails_at=5).result()
print("resumed at epoch", first, "with the same weights:", weights == expected)
