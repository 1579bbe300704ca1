#!/usr/bin/env python3
# A Python script is the batch script, and each task takes its share of one table.
# fmt: off
#SBATCH --job-name=shares
#SBATCH --array=0-1
#SBATCH --cpus-per-task=2
#SBATCH --mem=500
#SBATCH --output=%x.%a.txt
#SBATCH --input=offset-%a
import os
import sys
from pathlib import Path

index, count = (int(os.environ[f"SLURM_ARRAY_TASK_{name}"]) for name in ("ID", "COUNT"))
numbers = Path("numbers.csv").read_text().split()[index::count]
print(sys.argv[1:], os.environ["SLURM_CPUS_PER_TASK"], sum(map(int, numbers)) + int(input()))
