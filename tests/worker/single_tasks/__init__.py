"""Tests of what a worker says about single tasks."""
