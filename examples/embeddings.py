# /// script
# dependencies = ["huggingface_hub", "numpy", "onnxruntime", "tokenizers==1.*"]
#
# [tool.grid]
# files = [
#     "hf://Xenova/all-MiniLM-L6-v2/onnx/model.onnx",
#     "hf://Xenova/all-MiniLM-L6-v2/tokenizer.json",
# ]
# ///
"""Search Python's built-in documentation by meaning, with a sentence embedding model.

    grid submit embeddings.py "How do I catch an error?"

The model is downloaded once, on the machine where you submit. The other machines get it from the
grid and keep it for later jobs, so the job needs no network.
"""

import functools
import sys
import textwrap
from pydoc_data.topics import topics

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Padding, Tokenizer

import grid

MODEL = "Xenova/all-MiniLM-L6-v2"
BATCH = 32


@functools.cache
def load():
    """Return the tokenizer and the model. Each worker loads them once, for its first task."""
    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    tokenizer.padding = Padding()  # Pad to the longest text of each batch.
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # A task has one core.
    model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)
    return tokenizer.compile(), model


def embed(texts):
    """Return a vector of length 1 for each text: the mean of its tokens' vectors."""
    tokenizer, model = load()
    encoded = tokenizer.encode_batch(texts)
    ids = np.array([text.ids for text in encoded])
    mask = np.array([text.attention_mask for text in encoded])
    inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
    vectors = (model.run(None, inputs)[0] * mask[:, :, None]).sum(axis=1)
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


questions = sys.argv[1:] or ["When is unused memory freed?", "Can a function be anonymous?"]
paragraphs = {" ".join(part.split()) for text in topics.values() for part in text.split("\n\n")}
# Texts of similar length share a batch, so that little work is spent on padding.
texts = sorted((text for text in paragraphs if 100 < len(text) < 400), key=lambda t: (len(t), t))
batches = [texts[at : at + BATCH] for at in range(0, len(texts), BATCH)]
asked, *embedded = grid.map(embed, [questions, *batches])

print(f"embedded {len(texts)} paragraphs")
for question, scores in zip(questions, asked @ np.concatenate(embedded).T):
    print(f"\n{question}")
    for best in np.argsort(-scores)[:3]:
        print(f"  {scores[best]:.2f}  {textwrap.shorten(texts[best], 90)}")
