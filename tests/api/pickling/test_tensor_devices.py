"""A tensor from a GPU loads in a process that has none. PyTorch's CPU build must imitate the
GPU.
"""

import pickle
import subprocess
import sys
from unittest import mock

import pytest

from grid.api.pickling.pickler import cloud_dumps

torch = pytest.importorskip("torch")

LOADS = """
import pickle, sys
model, empty, marked = pickle.load(sys.stdin.buffer)
print(model.weight.device, model.weight.tolist(), model.weight.requires_grad)
print(empty.device, tuple(empty.shape), marked.device, marked.label)
"""


def pickle_as_if_on_gpu(value, device):
    """Pickle a value whose tensors claim to be on a GPU, except for the copies in main memory."""
    copies = []

    def cpu(tensor):
        copies.append(copy := torch.Tensor.clone(tensor))
        return copy

    def is_cuda(tensor):
        return not any(tensor is copy for copy in copies)

    with mock.patch.multiple(
        torch.Tensor,
        cpu=cpu,
        is_cuda=property(is_cuda),
        is_cpu=property(lambda tensor: not is_cuda(tensor)),
        device=property(lambda tensor: torch.device(device if is_cuda(tensor) else "cpu")),
    ):
        return cloud_dumps(value)


def test_model_arrives_on_the_cpu_with_one_note():
    model, marked = torch.nn.Linear(2, 1), torch.ones(2)
    model.weight.data.fill_(3)
    marked.label = "kept"
    data = pickle_as_if_on_gpu((model, torch.ones(0, 4), marked), "cuda:0")
    done = subprocess.run(
        [sys.executable, "-c", LOADS], input=data, capture_output=True, check=True
    )
    assert done.stdout == b"cpu [[3.0, 3.0]] True\ncpu (0, 4) cpu kept\n"
    assert done.stderr.count(b"has arrived on the CPU") == 1


@pytest.mark.parametrize(("sent", "arrives"), [("cuda:0", "cuda:0"), ("cuda:1", "cuda")])
def test_tensor_goes_to_a_gpu_that_the_receiver_has(sent, arrives):
    data = pickle_as_if_on_gpu(torch.ones(2), sent)
    with (
        mock.patch.multiple(torch.cuda, is_available=lambda: True, device_count=lambda: 1),
        mock.patch.object(torch.Tensor, "to", return_value=torch.ones(2)) as to,
    ):
        pickle.loads(data)
    assert str(to.call_args.args[0]) == arrives
