#!/bin/bash
# A parameter sweep with a table, steps in the array, and several tasks for each index.
#SBATCH --job-name "rate sweep"
#SBATCH --array 1-3
#SBATCH --array 10-30:10
#SBATCH --ntasks-per-node=2 --cpus-per-task=1
#SBATCH --time 10
#SBATCH --out=sweep-%3a.log --open-mode=append
#SBATCH --export=ALL,MODEL=linear

config=config.tsv
rate=$(awk -v id=$SLURM_ARRAY_TASK_ID '$1 == id {print $2}' $config)
echo "$SLURM_JOB_NAME: $MODEL model at rate $rate"
echo "$SLURM_ARRAY_TASK_COUNT from $SLURM_ARRAY_TASK_MIN to $SLURM_ARRAY_TASK_MAX" \
    "in steps of $SLURM_ARRAY_TASK_STEP"
srun -l --mpi=none sh -c 'echo "rank $SLURM_PROCID of $SLURM_NTASKS"' | sort
srun -n 1 --exact -o 'step-%a.%s-%2t.txt' echo "$rate"
#SBATCH --array=1
