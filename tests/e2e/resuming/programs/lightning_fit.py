"""Trains with Lightning. Without shuffling and dropout, its own resumption is exact."""

import lightning
import pace
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

torch.manual_seed(0)
torch.set_num_threads(1)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Linear(256, 1))

    def training_step(self, x):
        loss = (self.net(x) - x.sum(1, keepdim=True)).square().mean()
        self.log("loss", loss)
        pace.step(self.global_step + 1)
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


model = Model()
trainer = lightning.Trainer(
    max_epochs=400,
    logger=CSVLogger("logs"),
    log_every_n_steps=5,
    callbacks=[ModelCheckpoint("checkpoints", save_last=True)],
)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(160, 64), 32), ckpt_path="last")
with open("result", "w") as result:
    print(model.net[1].weight.tolist(), file=result)
