#!/bin/sh
# Cancels jobs in the background, because Snakemake kills this script after two seconds.
nohup grid cancel "$@" > /dev/null 2>&1 &
