"""Tests which loops are reported for keeping state that their checkpoints don't include.

Each script runs at the top level of a module and in a function. The tests with PyTorch and
scikit-learn run only where these are installed.
"""

from __future__ import annotations

import copy
import gc
import runpy
import sys
import textwrap
import types
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from grid.api import checkpoints
from grid.api.analysis import budget, loop_objects, loop_source
from grid.api.analysis.loop_state import LoopState

pytestmark = pytest.mark.slow


PRELUDE = """
import collections, copy, functools, io, itertools, logging, random, threading, time, types
import numpy as np

class Model:
    def __init__(self, config=None): self.w, self.config = 0, config
    def partial_fit(self): self.w += 1
    def state_dict(self): return {"w": self.w}
    def load_state_dict(self, saved): self.w = saved["w"]

class Optimizer:
    def __init__(self, model, counts=False): self.model, self.counts, self.age = model, counts, 0
    def step(self): self.model.w += 1; self.age += self.counts
    def state_dict(self): return {"age": self.age}
    def load_state_dict(self, saved): self.age = saved["age"]

def stepper(model):
    def step(): model.w += 1
    return step
"""


@pytest.fixture(autouse=True)
def only_the_script_is_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the check from reading the modules of the tests as a part of the script."""
    monkeypatch.setattr(loop_source, "is_user_code", {"__main__", "training"}.__contains__)


def loop(before: str, body: str, state: str = "", between: str = "", after: str = "") -> str:
    """Return a script with a loop whose state is its counter and the variables in `state`."""
    return (
        f"{before}\nfirst, {state} = resume((0, {state}))\n{between}\nfor i in range(first, 3):\n"
        f"{textwrap.indent(body, ' ')}\n checkpoint((i + 1, {state}))\n{after}"
    )


def reloading(before: str, body: str, saved: str, loaded: str | None = None) -> str:
    """Return a script that saves and loads the state dictionaries of some variables."""
    state = ", ".join(f"'{name}': {name}.state_dict()" for name in saved.split())
    loads = (f"{name}.load_state_dict(saved['{name}'])" for name in (loaded or saved).split())
    return (
        f"{before}\nfirst, saved = resume((0, {{{state}}}))\n{'; '.join(loads)}\n"
        f"for i in range(first, 3):\n {body}\n checkpoint((i + 1, {{{state}}}))"
    )


def reports(
    tmp_path: Path, script: str, in_function: bool = True, is_restart: bool = False
) -> list[str]:
    """Run a script, and return what each checkpoint reports.

    That is the names of the changed variables, and those that refer to the state after a "&".
    """
    loops, found = [], []

    def resume(state: object) -> object:
        resumed = copy.deepcopy(state) if is_restart else state
        loops.append(LoopState(sys._getframe(1), state, resumed))
        return resumed

    def checkpoint(state: object) -> None:
        names = ("&" * each.refers_to_state + each.name for each in loops[0].forgotten(state))
        found.append("for" if loops[0].restarts else " ".join(sorted(names)))

    def windows(state: object) -> Iterator[int]:
        loops.append(LoopState(sys._getframe(1), state, state, is_stream=True))
        yield 0
        checkpoint(state)

    if in_function:
        script = f"def main():\n{textwrap.indent(script, ' ')}\nmain()"
    (tmp_path / "job.py").write_text(PRELUDE + script)
    # The check would look into these stand-ins if they were functions of the user's own module.
    library = globals() | {"__name__": "grid"}
    given = {
        each.__name__: types.FunctionType(each.__code__, library, closure=each.__closure__)
        for each in (resume, checkpoint, windows)
    }
    runpy.run_path(str(tmp_path / "job.py"), given, "__main__")
    assert sys.gettrace() is None
    return found


TRAINER = """
class Trainer:
    def __init__(self): self.model, self.losses = Model(), []
    def step(self): self.model.partial_fit(); EXTRA
    def save(self, i): checkpoint((i + 1, self.model))
    def run(self):
        first, self.model = resume((0, self.model))
        for i in range(first, 3):
            self.step()
            self.save(i)
Trainer().run()
"""
BOTH = "model = Model(); opt = Optimizer(model, True)"
WRONG = [
    ("total", loop("total = 0", "total += 1")),
    ("total", loop("total = 0", "total = total + 1")),
    ("w", loop("w = 0\ndef step(): return w + 1", "w = step()")),
    ("model", loop("model = Model()", "model.partial_fit()")),
    ("model", loop("model = Model()", "model.w += 1")),
    ("model", loop("model = Model()", "step()", between="def step(): model.w += 1")),
    ("model", loop("model = Model()\ndef step(): model.w += 1", "step()")),
    ("model", loop("model = Model()", "model.partial_fit()", between="print(first, model)")),
    ("model", loop("model = Model(threading.Lock())", "model.partial_fit()")),
    ("step", loop("step = stepper(Model())", "step()")),
    ("steps", loop("steps = [Model().partial_fit]", "steps[0]()")),
    ("Node.count", loop("class Node:\n count = 0\n def __init__(s): Node.count += 1", "Node()")),
    ("w", loop("w = np.zeros(3)", "w += 1")),
    ("w", loop("w = np.zeros((3000, 700))[:, 1:]", "w[1234, 567] += 1")),
    ("w", loop("w = np.float64(0)", "w += 1")),
    ("rows", loop("rows = [[0] for _ in range(5000)]", "rows[2345][0] += 1")),
    ("df", loop("import pandas; df = pandas.DataFrame({'a': [0, 0]})", "df.loc[0, 'a'] += 1")),
    ("day", loop("import datetime as d; day = d.date(2000, 1, 1)", "day += d.timedelta(1)")),
    ("rng", loop("rng = random.Random(0)", "rng.random()")),
    ("rng", loop("rng = np.random.default_rng(0)\ndef draw(): rng.random()", "draw()")),
    ("model", loop("model = Model(np.random.RandomState(0))", "model.config.rand()")),
    ("items", loop("items = iter(range(9))", "next(items)")),
    ("items", loop("items = (n for n in itertools.count())", "next(items)")),
    ("text", loop("text = io.StringIO()", "text.write('a')")),
    ("losses", loop("losses = []", "losses.append(i)")),
    ("losses", loop("", "losses.append(i)", between="losses = list()")),
    ("memory", loop("memory = collections.deque()", "memory.append(i)")),
    ("best", loop("best = None", "if i == 0: best = i", after="print(best)")),
    ("v", loop("w = np.ones(2)", "v += 1; w = w + v", "w", "v = np.zeros_like(w)")),
    ("opt", loop("model = Model()", "opt.step()", "model", "opt = Optimizer(model, True)")),
    ("opt", reloading(BOTH, "opt.step()", "model")),
    ("opt", reloading(BOTH, "opt.step()", "model opt", loaded="model")),
    ("model opt.model", reloading(BOTH, "opt.step(); model.w", "opt")),
    ("self.losses", TRAINER.replace("EXTRA", "self.losses.append(1)")),
    ("study", loop("import optuna; study = optuna.create_study()", "study.ask()")),
    ("&opt", loop("model = Model(); opt = Optimizer(model)", "opt.step()", "model")),
    ("&opt", loop("model = Model(); opt = Optimizer(model)", "if i > 9: opt.step()", "model")),
    ("&opt", loop(BOTH.replace("True", "0"), "step()", "model", "step = opt.step")),
    ("&fit", loop("model = Model(); fit = model.partial_fit", "fit()", "model")),
    ("&step", loop("model = Model(); step = stepper(model)", "step()", "model")),
    ("&step", loop("model = Model()\ndef step(m=model): m.w += 1", "step()", "model")),
    ("&head", loop("w = np.zeros(4); head = w[:2]", "head += 1", "w")),
    ("&head", loop("w = np.zeros(4); head = w[:2]", "head[:] = i", "w")),
    ("&head", loop("w = np.zeros(4); head = w[:2]", "w += 1; print(head)", "w")),
    ("part", loop("model = Model([]); part = model.config", "part.append(i)", "model")),
    ("&s", "s = {'i': 0}\nresume(s)\nwhile s['i'] < 3:\n s['i'] += 1; checkpoint(s)"),
    ("n", "s = resume({'n': 0})\nn = s['n']\nwhile n < 3:\n n += 1; checkpoint(s)"),
    ("n", "n = 0\nfor i in range(resume(0), 3):\n n += 1; checkpoint(i + 1)"),
    (
        "n",
        "n = 0; i = resume(0)\nwith io.StringIO():\n while i < 3:\n  i += 1; n += 1; checkpoint(i)",
    ),
    (
        "n",
        "def load(): return resume(0)\n"
        + loop("n = 0", "n += 1").replace("resume((0, ))", "load(),"),
    ),
    ("for", "total = resume(0)\nfor i in range(3):\n total += i; checkpoint(total)"),
    ("&seen", "seen = []\nfor i in windows(\n{'seen': seen}):\n seen.append(i)"),
    ("model", "model = Model()\nfor i in windows({}):\n model.partial_fit()"),
    (
        "n",
        loop("n = 0\ndef add():\n " + "global n; n += 1", "add()").replace(
            "n = 0", "global n; n = 0"
        ),
    ),
    (
        "count",
        loop(
            "def make():\n n = 0\n def f():\n  nonlocal n; n += 1\n return f\ncount = make()",
            "count()",
        ),
    ),
    ("model", loop("model = Model()\ndef step(m): m.w += 1", "step(model)")),
    ("models", loop("models = [Model(), Model()]", "for m in models: m.partial_fit()")),
    ("m", loop("class M:\n __slots__ = ('w',)\nm = M(); m.w = 0", "m.w += 1")),
    (
        "m",
        loop("class M:\n def __init__(s): s._w = [0]\n def f(s): s._w[0] += 1\nm = M()", "m.f()"),
    ),
    (
        "m",
        loop(
            "import dataclasses\n@dataclasses.dataclass\nclass M:\n w: int = 0\nm = M()", "m.w += 1"
        ),
    ),
    ("c", loop("c = collections.Counter()", "c.update('a')")),
    ("c", loop("c = collections.defaultdict(list)", "c[0].append(i)")),
    ("c", loop("c = itertools.count()", "next(c)")),
    ("c", loop("def g():\n n = 0\n while True:\n  n += 1; yield n\nc = g(); next(c)", "next(c)")),
    ("c", loop("c = iter(np.arange(9))", "next(c)")),
    ("f", loop("f = open(__file__)", "f.readline()", after="f.close()")),
    ("b", loop("b = bytearray(5000)", "b[2000] += 1")),
    ("s", loop("s = set()", "s.add(i)")),
    ("s", loop("s = ''", "s += 'a'")),
    ("s", loop("import decimal; s = decimal.Decimal(0)", "s += 1")),
    ("out", loop("out = np.zeros(3)", "out[i] = i + 1")),
    ("out", loop("out = {}", "out[i] = i + 1")),
    ("out", loop("out = {'loss': 0}", "out['loss'] += 1")),
    ("w", loop("w = np.zeros(3)", "np.add(w, 1, out=w)")),
    ("w", loop("w = np.zeros(3)", "w[:] = w + 1")),
    ("w", loop("w = np.zeros(3)", "v = w[:2]; v += 1")),
    ("m", loop("class M:\n w = 0\n def fit(s): s.w += 1\nm = M()", "m.fit()")),
    ("best", loop("best = -1", "if i > best: best = i")),
    (
        "best",
        "best = -1\nfor i in range(resume(0), 3):\n if i > best:\n  best = i; checkpoint(i + 1)\nprint(best)",
    ),
    (
        "model",
        "model = Model()\nfor i in range(resume(0), 3):\n model.w += 1\n if model.w > 0: checkpoint(i + 1)\nprint(model)",
    ),
    (
        "model",
        loop(
            "model = Model()", "model.partial_fit()", between="if first: print('resumed', model.w)"
        ),
    ),
    ("model", loop("model = Model()", "model.partial_fit()", between="model.config = first")),
    ("model", loop("model = Model(); w = 0", "model.partial_fit(); w = model.w", "w")),
    ("m.t", loop("m = Model(); m.t = 0", "m.w += 1; m.t += 1", "m.w")),
    ("step", loop("step = functools.partial(Model.partial_fit, Model())", "step()")),
    ("&d", loop("model = Model(); d = {'m': model}", "d['m'].partial_fit()", "model")),
    ("&alias", loop("model = Model(); alias = model", "alias.partial_fit()", "model")),
    (
        "&step",
        loop(
            "model = Model(); step = functools.partial(Model.partial_fit, model)", "step()", "model"
        ),
    ),
    (
        "opt",
        loop(
            "model = Model(); model.w = np.zeros(2); opt = Model([model.w])",
            "opt.config[0] += 1",
            "model",
        ),
    ),
    (
        "n",
        "n = 0\nfirst = resume(0)\ndef run():\n n = 0\n for i in range(first, 3):\n  n += 1; checkpoint(i + 1)\nrun()",
    ),
    (
        "model",
        "model = Model()\ndef run(first):\n for i in range(first, 3):\n  model.w += 1; checkpoint(i + 1)\nrun(resume(0))",
    ),
    (
        "model",
        "model = Model()\ncp = checkpoint\nfor i in range(resume(0), 3):\n model.w += 1; cp(i + 1)",
    ),
    (
        "model",
        "model = Model()\ndef save(i): checkpoint(i)\ndef end(i): save(i)\nfor i in range(resume(0), 3):\n model.w += 1; end(i + 1)",
    ),
    (
        "model",
        "model = Model()\ni = resume(0)\nwhile True:\n if i == 3: break\n i += 1; model.w += 1; checkpoint(i)",
    ),
    (
        "&opt",
        "model = Model(); opt = Optimizer(model)\ndef train(m, o, start):\n for i in range(start, 3):\n  o.step(); checkpoint((i + 1, m))\nfirst, model = resume((0, model))\ntrain(model, opt, first)",
    ),
    (
        "o",
        "def train(m, start):\n o = Optimizer(m, True)\n for i in range(start, 3):\n  o.step(); checkpoint((i + 1, m))\nfirst, model = resume((0, Model()))\ntrain(model, first)",
    ),
    (
        "losses",
        "def train(start):\n losses = []\n for i in range(start, 3):\n  losses.append(i); checkpoint(i + 1)\ntrain(resume(0))",
    ),
    (
        "total",
        "def train(start):\n total = 0\n for i in range(start, 3):\n  total += 1; checkpoint(i + 1)\ntrain(resume(0))",
    ),
    (
        "model",
        "model = Model()\ndef epoch(i): model.partial_fit(); checkpoint(i + 1)\nfor i in range(resume(0), 3): epoch(i)",
    ),
    (
        "model",
        "model = Model()\nfor e in range(resume(0), 3):\n for b in range(2): model.partial_fit()\n if e % 1 == 0: checkpoint(e + 1)",
    ),
    (
        "model",
        "model = Model()\nfirst = resume(0)\nif first < 3:\n for e in range(first, 3):\n  model.partial_fit(); checkpoint(e + 1)",
    ),
    (
        "model",
        "model = Model()\nfirst = resume(\n 0\n)\ntry:\n for e in range(first, 3):\n  model.partial_fit(); checkpoint(e + 1)\nfinally: pass",
    ),
    (
        "model",
        "model = Model()\nfirst = resume(0); print(first)\nfor e in range(first, 3): model.partial_fit(); checkpoint(e + 1)",
    ),
    (
        "model",
        "model = Model()\nfirst, l = resume((0, []))\nfor e in range(first, 3):\n model.partial_fit(); l.append(model.w); checkpoint((e + 1, l))",
    ),
    (
        "model",
        "model = Model()\nfirst, w = resume((0, 0))\nprint(w, model.w)\nfor e in range(first, 3):\n model.partial_fit(); checkpoint((e + 1, model.w))",
    ),
    (
        "&model",
        "model = Model()\nfirst, _ = resume((0, model))\nfor e in range(first, 3):\n model.partial_fit(); checkpoint((e + 1, model))",
    ),
    (
        "&model",
        "model = Model()\ns = resume({'e': 0, 'model': model})\nfor e in range(s['e'], 3):\n model.partial_fit(); checkpoint({'e': e + 1, 'model': model})",
    ),
    (
        "&opt",
        "model = Model(); opt = Optimizer(model)\ns = resume({'e': 0, 'model': model})\nmodel = s['model']\nfor e in range(s['e'], 3):\n opt.step(); checkpoint({'e': e + 1, 'model': model})",
    ),
    (
        "&opt",
        "model = Model(); opt = Optimizer(model)\ns = resume(types.SimpleNamespace(e=0, model=model))\nwhile s.e < 3:\n opt.step(); s.e += 1; checkpoint(s)",
    ),
    (
        "&opt",
        "model = Model(); opt = Optimizer(model)\ns = resume(None)\nfirst = 0\nif s: first, model = s\nfor e in range(first, 3):\n opt.step(); checkpoint((e + 1, model))",
    ),
    (
        "model",
        "model = Model()\nfirst = resume(0)\nfor e in range(3):\n if e < first: continue\n model.w += 1; checkpoint(e + 1)",
    ),
    (
        "self.m",
        "class T:\n def __init__(self): self.i = 0; self.m = Model()\n def run(self):\n  self.i = resume(0)\n  while self.i < 3:\n   self.i += 1; self.m.w += 1; checkpoint(self.i)\nT().run()",
    ),
    (
        "&self.o",
        "class T:\n def __init__(self): self.m = Model(); self.o = Optimizer(self.m)\n def run(self):\n  f, self.m = resume((0, self.m))\n  for i in range(f, 3):\n   self.o.step(); checkpoint((i + 1, self.m))\nT().run()",
    ),
    (
        "ema",
        loop(
            "model = Model(); ema = copy.deepcopy(model)", "model.w += 1; ema.w += model.w", "model"
        ),
    ),
    (
        "ema",
        loop(
            "model = Model()",
            "model.w += 1; ema.w += model.w",
            "model",
            "ema = copy.deepcopy(model)",
        ),
    ),
    ("best", loop("l = 5.0", "l -= 1; best = min(best, l)", "l", "best = float('inf')")),
    # These look like a timer, a memo, a lazy variable and a reset, but they carry results.
    ("cache_hits", loop("cache_hits = 0", "cache_hits += 1")),
    ("cached_scores", loop("cached_scores = [0] * 9", "cached_scores[i] += 1")),
    ("busy", loop("busy = 0", "t0 = time.time(); busy += time.time() - t0 + 1")),
    ("ids", loop("ids = {}\ndef f(k):\n if k not in ids: ids[k] = k, i\n return ids[k]", "f(i)")),
    (
        "a",
        loop(
            "class A:\n b = None\n def f(s, x):\n  if s.b is None: s.b = [x]\n  return s.b\na = A()",
            "a.f(i)",
        ),
    ),
    ("env", loop("class Env:\n runs = 0\n def reset(s): s.runs += 1\nenv = Env()", "env.reset()")),
    ("model", loop("", "model.partial_fit()", between="model = Model(first)")),
    ("rows", loop("", "rows.append(i)", between="rows = [0] * first")),
    ("memory", loop("memory = {}", "memory[i] = i")),
]
RIGHT = [
    loop("total = 0", "total += 1", "total"),
    loop(BOTH, "opt.step()", "model, opt"),
    loop("model = Model()\ndef step(): model.w += 1", "step()", "model"),
    loop("model = Model()", "opt.step()", "model", "opt = Optimizer(model)"),
    loop("model = Model()", "step()", "model", "step = stepper(model)"),
    loop("model = Model(); opt = Optimizer(model)", "opt.step()", "model", "opt.model = model"),
    loop("w = np.zeros(4)", "head += 1", "w", "head = w[:2]"),
    loop("config = {'n': 1}; model = Model(config)", "model.w += config['n']", "model"),
    loop("start = w = np.zeros(2)", "w = w + 1 + start", "w"),
    loop("x = np.ones((4, 2)); w = x[0]", "w = w + x[1]", "w"),
    loop("s = {'model': Model()}", "model.partial_fit()", "s", "model = s['model']"),
    loop("", "step += 5", between="step = first * 5"),
    loop("", "next(items)", between="items = itertools.islice(itertools.count(), first, None)"),
    reloading(BOTH, "opt.step(); model.w", "model opt"),
    reloading("model = Model(); opt = Optimizer(model)", "opt.step()", "model"),
    TRAINER.replace("EXTRA", "pass"),
    # Other ways to write a correct loop
    "rng = random.Random(0)\nfirst, s = resume((0, rng.getstate()))\nrng.setstate(s)\nfor i in range(first, 3):\n rng.random(); checkpoint((i + 1, rng.getstate()))",
    "rng = np.random.default_rng(0)\nfirst, rng.bit_generator.state = resume((0, rng.bit_generator.state))\nfor i in range(first, 3):\n rng.random(); checkpoint((i + 1, rng.bit_generator.state))",
    "m = Model()\nfirst, m.w = resume((0, m.w))\nfor i in range(first, 3):\n m.partial_fit(); checkpoint((i + 1, m.w))",
    "m = Model()\nfirst, w = resume((0, 0))\nm.w = w\nfor i in range(first, 3):\n m.partial_fit(); checkpoint((i + 1, m.w))",
    "w = np.zeros(2)\nfirst, w[:] = resume((0, w))\nfor i in range(first, 3):\n w += 1; checkpoint((i + 1, w))",
    "w = np.zeros(2)\nfirst, s = resume((0, w))\nw[:] = s\nfor i in range(first, 3):\n w += 1; checkpoint((i + 1, w))",
    "s = resume({'i': 0, 't': 0})\nt = s['t']\nfor i in range(s['i'], 3):\n t += 1; checkpoint({'i': i + 1, 't': t})",
    "s = resume(None)\nif s is None: first, m = 0, Model()\nelse: first, m = s\nfor i in range(first, 3):\n m.w += 1; checkpoint((i + 1, m))",
    "m = Model(); first = 0\ns = resume(None)\nif s:\n first = s['i']; m.load_state_dict(s['m'])\nfor i in range(first, 3):\n m.w += 1; checkpoint({'i': i + 1, 'm': m.state_dict()})",
    "m = Model()\ndef pack(i): return {'i': i, 'm': m.state_dict()}\ndef unpack(s): m.load_state_dict(s['m']); return s['i']\nfor i in range(unpack(resume(pack(0))), 3):\n m.w += 1; checkpoint(pack(i + 1))",
    "m = Model()\ndef load():\n i, s = resume((0, m.state_dict())); m.load_state_dict(s); return i\nfirst = load()\nfor i in range(first, 3):\n m.w += 1; checkpoint((i + 1, m.state_dict()))",
    "class T:\n def __init__(s): s.i = 0; s.m = Model()\n def run(s):\n  s.__dict__.update(resume(s.__dict__))\n  while s.i < 3:\n   s.i += 1; s.m.w += 1; checkpoint(s.__dict__)\nT().run()",
    "s = resume(Model())\nwhile s.w < 3:\n s.partial_fit(); checkpoint(s)",
    "import json\nfirst, text = resume((0, '[]'))\nxs = json.loads(text)\nfor i in range(first, 3):\n xs.append(i); checkpoint((i + 1, json.dumps(xs)))",
    "todo, done = resume(([1,2,3], []))\nwhile todo:\n done.append(todo.pop()); checkpoint((todo, done))",
    "import tqdm\nfirst = resume(0)\nbar = tqdm.trange(first, 3)\nfor i in bar:\n bar.set_description('a'); checkpoint(i + 1)",
    loop("", "rate = 0.5 ** i; opt.t = rate; print(opt.t)", between="opt = Optimizer(None)"),
    loop("x = np.arange(9)", "order = x.copy(); np.random.shuffle(order)"),
    loop(
        "class A:\n def __getattr__(s, n): raise RuntimeError\n def __len__(s): raise RuntimeError\n __eq__ = __hash__ = None\na = A()",
        "id(a)",
    ),
    loop(
        "import sqlite3; db = sqlite3.connect(':memory:')",
        "db.execute('select 1')",
        after="db.close()",
    ),
    loop(
        "import concurrent.futures as c; p = c.ThreadPoolExecutor(1)",
        "p.submit(abs, i).result()",
        after="p.shutdown()",
    ),
    loop("loss = None", "for b in range(2): loss = b + i\nprint(loss)", after="print(loss)"),
    loop("import enum\nclass C(enum.Enum):\n a = 1", "C(1); C.a"),
    "def train(m, start):\n o = Optimizer(m)\n for i in range(start, 3):\n  o.step(); checkpoint((i + 1, m))\nfirst, model = resume((0, Model()))\ntrain(model, first)",
    "def train(m, n):\n while n < 3:\n  m.w += 1; n += 1; checkpoint((n, m))\nfirst, model = resume((0, Model()))\ntrain(model, first)",
    "model = Model()\ns = resume({'e': 0, 'model': model})\nmodel = s['model']\nfor e in range(s['e'], 3):\n model.w += 1; checkpoint({'e': e + 1, 'model': model})",
    loop("import time; t0 = time.time()", "print(time.time() - t0)"),
    loop("t0 = time.time()", "t0 = time.time(); took = time.time() - t0", after="print(took)"),
    "import time\nlast = time.time()\nfor i in range(resume(0), 3):\n if time.time() - last >= 0:\n  checkpoint(i + 1); last = time.time()",
    loop("import dataclasses as d; c = k = d.make_dataclass('C', 'n', frozen=True)(1)", "k.n", "c"),
    loop("xs = [1, 2, 3]; items = iter(xs)", "next(items), len(xs)", "items"),
    # Temporaries
    loop("x = 9; nan = float('nan')", "y = [x for x in (1, nan)]; x = i"),
    loop("model = Model()", "model = Model(); model.partial_fit()", after="print(model)"),
    loop("x = 9\ndef show(): print(x)", "x = i; show()"),
    loop("", "if i % 2: x = 1\nelse: x = 2\nprint(x)", after="print(x)"),
    loop("", "if i % 2 == 0: x = i\nif i % 4 == 0: print(x)"),
    loop("", "import json\ndef f(a): return a\nf(json.dumps(i))"),
    loop("args = types.SimpleNamespace(n=1, rate=0)", "print(args.n); args.rate = i; print(args)"),
    loop("from random import random as draw", "draw(); np.random.rand()"),
    # Loggers, progress bars, caches, files and locks
    loop("log = logging.getLogger('a'); model = Model(log)", "log.info(i); model.config.debug(i)"),
    loop(
        "import tqdm; bar = tqdm.tqdm(total=3, mininterval=0)", "bar.update(); bar.set_postfix(i=i)"
    ),
    loop("from rich.progress import Progress; p = Progress(); t = p.add_task('')", "p.advance(t)"),
    loop("@functools.lru_cache\ndef f(n): return n", "f(i)"),
    loop("row_cache = {}", "row_cache.setdefault(i, i)"),
    loop("class A:\n @functools.cached_property\n def b(self): return [1]\na = A()", "a.b"),
    loop(
        "file = open('/dev/null', 'w'); lock = threading.Lock()",
        "with lock: print(i, file=file)",
        after="file.close()",
    ),
    loop(
        "class ProgressBar:\n n = 0\n def update(s): s.n += 1\nbar = ProgressBar()",
        "bar.update()",
    ),
    loop("class Logger:\n n = 0\n def info(s): s.n += 1\nlog = Logger()", "log.info()"),
    loop(
        "log = logging.getLogger('x'); log.addHandler(logging.StreamHandler(io.StringIO()))",
        "log.error(i)",
    ),
    loop("import csv, sys; w = csv.writer(sys.stdout)", "w.writerow([i])"),
    loop(
        "import re, pathlib; r = re.compile('a'); p = pathlib.Path('/tmp')",
        "r.match('a'); str(p); p.parts",
    ),
    loop(
        "import pandas; df = pandas.DataFrame({'a': [0, 0], 'b': ['x', 'y']})",
        "df.a.sum(); df.groupby('b').sum(); df.loc[0]",
    ),
    loop(
        "import pandas; df = pandas.DataFrame({'a': range(5000), 'b': 'x'})",
        "df.a.sum(); df.groupby('b').sum(); df.loc[0]",
    ),
    loop("d = collections.defaultdict(int, a=1)", "d['a']"),
    loop("cache = {}", "if i not in cache: cache[i] = i", after="print(len(cache))"),
    loop(
        "class A:\n def __init__(s): s._memo = {}\n def f(s, k):\n  if k not in s._memo: s._memo[k] = k * 2\n  return s._memo[k]\na = A()",
        "a.f(i)",
    ),
    loop(
        "def memoize(f):\n memo = {}\n def g(*a):\n  if a not in memo: memo[a] = f(*a)\n  return memo[a]\n return g\nh = memoize(abs)",
        "h(i)",
    ),
    "last = -1\nfor i in range(resume(0), 3):\n if i > last:\n  last = i; checkpoint(i + 1)",
    "done = set()\nold = resume([])\ndone.update(old)\nfor i in [1]:\n if i not in done: done.add(i)\n checkpoint(done)",
    "n = 1\ni = resume(0)\nn = abs(3)\nwhile i < n:\n i += 1; checkpoint(i)",
    "items = iter('abc')\nfor i, x in enumerate(itertools.islice(items, resume(0), None)): checkpoint(i + 1)",
    "seen = {'n': []}\ndef add(i): seen['n'].append(i)\nfor i in windows(seen):\n seen[i] = 1; add(i)",
]


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize(("wanted", "script"), WRONG + [("", script) for script in RIGHT])
def test_every_checkpoint_names_what_would_not_be_restored(
    tmp_path: Path, wanted: str, script: str, in_function: bool
) -> None:
    assert set(reports(tmp_path, script, in_function)) == {wanted}


@pytest.mark.parametrize("script", RIGHT)
def test_correct_loop_goes_on_saving_after_a_restart(tmp_path: Path, script: str) -> None:
    assert set(reports(tmp_path, script, is_restart=True)) == {""}


def test_loop_and_its_variables_may_be_in_another_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "training.py").write_text(
        "losses = []\ndef train(first, checkpoint):\n"
        " for i in range(first, 3):\n  losses.append(i); checkpoint(i + 1)"
    )
    monkeypatch.syspath_prepend(tmp_path)
    try:
        found = reports(tmp_path, "import training\ntraining.train(resume(0), checkpoint)")
    finally:
        del sys.modules["training"]
    assert found == ["losses"] * 3


TORCH = """
import torch
from torch.utils.data import DataLoader, TensorDataset
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.BatchNorm1d(4))
    def forward(self, x): return self.layers(x)
model = Net()
data = TensorDataset(torch.randn(8, 2))
loader = DataLoader(data, batch_size=4, shuffle=True)
def train():
    for x, in loader:
        opt.zero_grad(); model(x).pow(2).sum().backward(); opt.step()
"""
SGD = "opt = torch.optim.SGD(model.parameters(), 0.1)"
ADAM = "opt = torch.optim.Adam(model.parameters())"
ALL = f"{TORCH}{ADAM}; sched = torch.optim.lr_scheduler.StepLR(opt, 2)"
EPOCH = "train(); sched.step()"
SEEDED = "loader = DataLoader(data, 4, True, generator=torch.Generator())"
SKLEARN = (
    "from sklearn.linear_model import SGDRegressor; model = SGDRegressor(tol=None); x = np.eye(2)"
)
LIBRARIES = [
    ("", reloading(ALL, EPOCH, "model opt sched")),
    ("", reloading(TORCH + SGD, "train()", "model")),
    ("", loop(ALL, EPOCH, "model, opt, sched")),
    ("", loop(TORCH, "train()", "model", SGD)),
    ("", loop(TORCH, "model.eval(); model(data[:][0]).sum().backward()")),
    ("model opt sched", loop(ALL, EPOCH)),
    ("model", reloading(ALL, EPOCH, "opt sched")),
    ("opt", reloading(ALL, EPOCH, "model sched")),
    ("sched", reloading(ALL, EPOCH, "model opt")),
    ("opt", loop(TORCH, "train()", "model", ADAM)),
    ("&opt", loop(TORCH + SGD, "train()", "model")),
    ("&sched", loop(ALL, EPOCH, "model, opt")),
    (
        "&opt",
        f"{TORCH}{ADAM}\nfirst, model, saved = resume((0, model, opt.state_dict()))\n"
        "opt.load_state_dict(saved)\nfor i in range(first, 3):\n"
        " train(); checkpoint((i + 1, model, opt.state_dict()))",
    ),
    (
        "&opt",
        f"{TORCH}{ADAM}\nfirst, saved = resume((0, None))\n"
        "if saved: model = saved[0]; opt.load_state_dict(saved[1])\nfor i in range(first, 3):\n"
        " train(); checkpoint((i + 1, (model, opt.state_dict())))",
    ),
    ("loader", loop(f"{ALL}; {SEEDED}", EPOCH, "model, opt, sched")),
    ("batches", loop(f"{TORCH}batches = iter(DataLoader(data))", "next(batches)")),
    ("big", loop(f"{TORCH}big = torch.nn.Embedding(10**7, 1)", "big.weight.data[1234567] += 1")),
    ("model", loop(SKLEARN, "model.partial_fit(x, [0, 1])")),
    ("", loop(SKLEARN, "model.partial_fit(x, [0, 1])", "model")),
    ("", loop(f"{SKLEARN}; model.fit(x, [0, 1])", "model.predict(x)")),
]


@pytest.mark.parametrize(("wanted", "script"), LIBRARIES)
def test_models_of_real_libraries(tmp_path: Path, wanted: str, script: str) -> None:
    pytest.importorskip("torch" if "torch" in script else "sklearn")
    assert set(reports(tmp_path, script)) == {wanted}


def test_checkpoints_are_kept_until_a_late_change(tmp_path: Path) -> None:
    script = loop("data = {'x': np.zeros(10**6), 'n': 0}", "data['n'] += i == 2")
    assert reports(tmp_path, script) == ["", "", "data"]


def test_large_data_is_read_in_full_only_within_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_bytes = []

    def snapshot(value: Any, **options: Any) -> Any:
        read_bytes.append(getattr(value, "nbytes", 0))
        return real(value, **options)

    real = loop_objects.snapshot
    monkeypatch.setattr(loop_objects, "snapshot", snapshot)
    # On this clock, reading a megabyte takes an hour.
    monkeypatch.setattr(budget, "_processor_s", lambda: sum(read_bytes) // 10**6 * 3600)
    script = loop("x = np.ones(10**6)", "x[i]").replace("first, 3", "first, 20")
    assert reports(tmp_path, script) == [""] * 20
    assert sum(read_bytes) // (8 * 10**6) == 2


def test_watch_keeps_no_part_of_plain_data_alive() -> None:
    value = [{1}]
    part = weakref.ref(value[0])
    watch = loop_objects.Watch(value, loop_objects.Walker(loop.__code__), set())
    value.clear()
    gc.collect()
    assert part() is None
    assert watch.changed(value)


def test_checkpoint_of_a_script_restores_the_generator_of_pytorch(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    restored: list[str] = []
    torch = types.SimpleNamespace(get_rng_state=lambda: "saved", set_rng_state=restored.append)
    monkeypatch.setitem(sys.modules, "torch", torch)
    saving: Any = object.__new__(checkpoints.Loop)
    counts = types.SimpleNamespace(count=0, calls=0)
    saving._session, saving._files = types.SimpleNamespace(stages=counts, caller=counts), None
    parts, _, _ = saving._pickle("state", None, 0)
    (path := tmp_path / "checkpoint").write_bytes(b"".join(parts))
    saving._restore(str(path))
    assert (saving.state, restored) == ("state", ["saved"])


def test_trace_function_of_a_debugger_stays_in_place(tmp_path: Path) -> None:
    before = "import sys; n = 0; debugger = lambda *_: None; sys.settrace(debugger)"
    after = "assert sys.gettrace() is debugger; sys.settrace(None)"
    assert reports(tmp_path, loop(before, "n += 1", after=after)) == ["n"] * 3
