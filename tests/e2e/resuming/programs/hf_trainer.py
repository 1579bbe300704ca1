"""Trains with Hugging Face's Trainer, and resumes with `get_last_checkpoint`."""

import os

import pace
import torch
import transformers
from transformers.trainer_utils import get_last_checkpoint

transformers.set_seed(0)
torch.set_num_threads(1)


class Pace(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        pace.step(state.global_step)


config = transformers.GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=1, n_head=2)
model = transformers.GPT2LMHeadModel(config)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 16))]
arguments = transformers.TrainingArguments(
    "out", max_steps=1500, save_steps=10, save_total_limit=2, use_cpu=True, report_to=[]
)
trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Pace()])
trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)
with open("result", "w") as result:
    print(model.lm_head.weight.tolist(), file=result)
