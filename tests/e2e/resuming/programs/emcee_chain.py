"""Samples with emcee, whose HDF5 backend changes one file in place at every step."""

import os

import emcee
import numpy as np
import pace

np.random.seed(0)
backend = emcee.backends.HDFBackend("chain.h5")
is_begun = os.path.exists("chain.h5") and backend.iteration > 0
sampler = emcee.EnsembleSampler(16, 3, lambda x: -0.5 * x @ x, backend=backend)
start = sampler.get_last_sample() if is_begun else np.random.randn(16, 3)
for _ in sampler.sample(start, iterations=3000 - backend.iteration):
    pace.step(backend.iteration, slow_s=0.05)
with open("result", "w") as result:
    print(backend.get_chain().sum(axis=0).tolist(), file=result)
