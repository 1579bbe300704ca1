"""Trains with a plain loop, which saves with `torch.save` and keeps its log open."""

import os

import pace
import torch

torch.manual_seed(0)
torch.set_num_threads(1)
model = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.Dropout(), torch.nn.Linear(512, 1))
optimizer = torch.optim.Adam(model.parameters())
first = 0
if os.path.exists("model.pt"):
    first, weights, moments, random_state = torch.load("model.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
    torch.set_rng_state(random_state)
with open("loss.log", "a", buffering=1) as log:
    for step in range(first + 1, 2001):
        x = torch.randn(32, 64)
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(step, loss.item(), file=log)
        if step % 5 == 0:
            state = step, model.state_dict(), optimizer.state_dict(), torch.get_rng_state()
            torch.save(state, "model.pt")
        pace.step(step)
with open("result", "w") as result:
    print(model[2].weight.tolist(), file=result)
