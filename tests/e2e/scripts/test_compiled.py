"""Tasks see compiled modules and ctypes libraries as the script has set them up.

Most scripts are only submitted, which adds the packing of the libraries, and otherwise takes the
same path as `python job.py`. All calls run in one worker, where stale settings would show.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.compiler import compile_library
from tests.e2e.grids import Grid, Peer, runs, until
from tests.e2e.survival.jobs import ask

pytestmark = pytest.mark.slow

EXTENSION = """
#include <Python.h>
static PyObject *apply(PyObject *m, PyObject *x) {
    return Py_BuildValue("NN", PyNumber_Multiply(x, PyObject_GetAttrString(m, "FACTOR")),
                         PyObject_GetAttrString(m, "TABLE"));
}
static int fill(PyObject *m) {
    return PyModule_AddIntConstant(m, "FACTOR", 1) || PyModule_AddObject(m, "TABLE", PyDict_New());
}
static PyMethodDef methods[] = {{"apply", apply, METH_O}, {0}};
static PyModuleDef_Slot slots[] = {{Py_mod_exec, fill}, {0}};
static PyModuleDef simple = {PyModuleDef_HEAD_INIT, "speedy", 0, -1, methods};
static PyModuleDef phased = {PyModuleDef_HEAD_INIT, "inner", 0, 0, methods, slots};
PyMODINIT_FUNC PyInit_speedy(void) { PyObject *m = PyModule_Create(&simple); fill(m); return m; }
PyMODINIT_FUNC PyInit_inner(void) { return PyModuleDef_Init(&phased); } /* as in Cython */
"""
SHAPES = """
#include <errno.h>
double divisor(void);
typedef struct __attribute__((packed)) { char tag; double x; } Packed;
typedef struct Node { int value; struct Node *next; } Node;
double half(double x) { return x / divisor(); }
double third(double x) { return x / 3; }
double unpack(Packed *p) { return p->x; }
int total(Node *n) { return n ? n->value + total(n->next) : 0; }
double first(double *x) { return x[0]; }
double twice(double (*f)(double), double x) { return f(f(x)); }
int fail(void) { errno = 7; return -1; }
"""
BINDING = """
import ctypes, functools, os, threading
PATH = os.path.join(os.path.dirname(__file__), "libshapes.so")
lib = ctypes.CDLL(PATH)
lib.first.restype = ctypes.c_double
alias = ctypes.PyDLL(PATH)["third"]
class Engine:
    __slots__ = ("lock", "libraries")
    def __init__(self):
        self.lock, self.libraries = threading.Lock(), {"main": ctypes.cdll.LoadLibrary(PATH)}
engine = Engine()
@functools.cache
def load():
    return ctypes.CDLL(PATH)
"""
COMPARE = """
def same(function):
    here, there = repr(function()), grid.submit(lambda: repr(function())).result()
    assert here == there, (here, there)
    return here
"""


@pytest.fixture(scope="module", autouse=True)
def built(one: Peer) -> None:
    folder = one.folder
    compile_library(folder / "speedy.so", EXTENSION, f"-I{sysconfig.get_path('include')}")
    (folder / "boxed").mkdir()
    (folder / "boxed/__init__.py").write_text("def tune(n):\n    inner.FACTOR = n\n")
    (folder / "boxed/inner.so").write_bytes((folder / "speedy.so").read_bytes())
    base = folder / "support/libbase.so.1.2"
    compile_library(base, "double divisor(void) { return 2; }", "-Wl,-soname,libbase.so.1")
    Path(folder, "support/libbase.so.1").symlink_to(base.name)
    compile_library(folder / "libshapes.so", SHAPES, str(base), "-Wl,-rpath,$ORIGIN/support")
    (folder / "binding.py").write_text(BINDING)


def test_attributes_of_compiled_modules_follow_the_script(one: Peer) -> None:
    script = """
import grid, importlib, speedy, boxed.inner
def both(x):
    return speedy.apply(x), boxed.inner.apply(x)
futures = [grid.submit(both, 1)]
for factor in (3, 5, 1):
    speedy.FACTOR = speedy.TABLE["last"] = factor
    boxed.tune(factor * 2)
    futures.append(grid.submit(both, 1))
    assert list(grid.map(speedy.apply, [2])) == [speedy.apply(2)]
importlib.reload(speedy)
print(*(future.result() for future in futures), grid.submit(both, 1).result() == both(1), sep="\\n")
"""
    runs(
        one.job(script),
        "((1, {}), (1, {}))\n((3, {'last': 3}), (6, {}))\n((5, {'last': 5}), (10, {}))\n"
        "((1, {'last': 1}), (2, {}))\nTrue\n",
    )


def test_prototypes_in_a_helper_module_follow_the_script(one: Peer) -> None:
    script = f"""
import grid, binding
from ctypes import *
{COMPARE}
def halve(x):
    return binding.lib.half(c_double(x))
binding.lib.half.restype = c_double
futures = [grid.submit(halve, 3)]
binding.lib.half.errcheck = lambda result, function, arguments: -result
futures.append(grid.submit(halve, 3))
futures[-1].result()
del binding.lib.half.errcheck
futures.append(grid.submit(halve, 3))
print([future.result() for future in futures])

def thirds():
    return binding.alias, binding.engine.libraries["main"].third, binding.load().third
for third in thirds():
    third.restype, third.argtypes = c_double, [c_double]
del third
print(same(lambda: [third(6) for third in thirds()]))

class Packed(Structure):
    _fields_ = [("tag", c_char), ("x", c_double)]
    _layout_, _pack_ = "ms", 1
binding.lib.unpack.restype, binding.lib.unpack.argtypes = c_double, [POINTER(Packed)]
def unpack(packed):
    return binding.lib.unpack(packed), binding.lib.unpack(Packed(b"a", 0.5))
print(list(grid.map(unpack, [Packed(b"a", 2.5)])))
"""
    runs(one.job(script), "[1.5, -1.5, 1.5]\n[2.0, 2.0, 2.0]\n[(2.5, 0.5)]\n")


def test_libraries_and_functions_that_the_script_holds_keep_their_prototypes(one: Peer) -> None:
    script = f"""
import grid
from ctypes import *
{COMPARE}
class Library(PyDLL):
    def __init__(self):
        super().__init__("./libshapes.so", use_errno=True)
class Node(Structure):
    pass
class Count(c_int):
    pass
Node._fields_ = [("value", c_int), ("next", POINTER(Node))]
Callback = CFUNCTYPE(c_double, c_double)
lib = Library()
half = lib.half
half.restype, half.argtypes = c_double, [c_double]
lib.total.restype, lib.total.argtypes = Count, [POINTER(Node)]
lib.first.restype, lib.first.argtypes = c_double, [c_double * 2]
lib.twice.restype, lib.twice.argtypes = c_double, [Callback, c_double]
lib.fail.errcheck = lambda result, function, arguments: (get_errno(), function is lib.fail)
print(list(grid.map(half, [1, 3])))
print(same(lambda: (
    lib.total(Node(1, pointer(Node(2)))).value,
    lib.first((c_double * 2)(4, 5)),
    lib.twice(Callback(half), 10),
    lib.fail(),
)))
"""
    runs(one.job(script), "[0.5, 1.5]\n(3, 4.0, 2.5, (7, True))\n")


def test_settings_that_precede_the_import_of_grid_and_numpys_types(one: Peer) -> None:
    script = f"""
import binding, ctypes, numpy, speedy
speedy.FACTOR = 4
binding.lib.first.argtypes = [numpy.ctypeslib.ndpointer(float, ndim=1, flags="C")]
import grid
{COMPARE}
print(same(lambda: (binding.lib.first(numpy.array([1.5])), speedy.apply(1))))
"""
    done = one._command([sys.executable, one.script(script)], GRID_SLOTS="1").finish()
    runs(done, "(1.5, (4, {}))\n")


@pytest.mark.skipif(not shutil.which("linux32"), reason="linux32 imitates another processor")
def test_machine_with_another_processor_is_skipped_with_a_reason(
    grid: Grid, tmp_path: Path
) -> None:
    own = grid.found()
    grid.wrapper = ["linux32"]
    other = grid.home("other")
    other.trusts_all = True  # There is no sandbox for that processor.
    other.start(own.invite)
    compile_library(own.folder / "libone.so", "int one(void) { return 1; }")
    script = f"""
import ctypes, grid, os, time
def task(_):
    while not os.path.exists("{tmp_path}/go"):
        time.sleep(0.1)
    return ctypes.CDLL("./libone.so").one(), os.uname().machine
print(set(grid.map(task, range(4))))
"""
    job, machine = own.detached(script), os.uname().machine
    reason = f"other can't run the job: the job's code is compiled for Linux {machine}, and this"
    # A request is cheaper to repeat than a command.
    until(lambda: "is compiled for" in str(ask(own, "explain", job=job)), "the leader knows")
    until(lambda: reason in " ".join(own("explain", job).out.split()), "explain says so")
    (tmp_path / "go").touch()
    runs(own("result", job), f"{{(1, '{machine}')}}\n")
