"""Tests of GPUs on real peers, with made-up devices or with a stand-in for their driver."""
