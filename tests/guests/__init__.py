"""Tests on real guests: Debian's kernels, systemd, cgroup v2 and NFS, used by ordinary users.

    .ci/run guests

The guests run Debian's User-Mode Linux, which needs no KVM, in a network namespace that has no
route to anywhere else. They are some ten times slower than their host, and the product keeps its
own time limits there. `images.py` builds their disks, and `machines.py` boots them.
"""
