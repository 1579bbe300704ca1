#!/bin/bash
# The first example of most guides: inputs are numbered, and the output has the default name.
#SBATCH --job-name=count        # a short name for the job
#SBATCH --partition=short       # the queue
#SBATCH --nodes=1               # node count
#SBATCH --ntasks=1              # total number of tasks
#SBATCH --mem-per-cpu=200M      # memory per core
#SBATCH --time=00:05:00         # don't forget the limit (HH:MM:SS)
#SBATCH --array=0-2
#SBATCH --mail-type=end
##SBATCH --array=0-99

module purge
module load coreutils/9.1

cd $SLURM_SUBMIT_DIR
echo "Task $SLURM_ARRAY_TASK_ID of job $SLURM_ARRAY_JOB_ID ($SLURM_JOB_NAME), with $# arguments"
echo "a warning between two lines" >&2
echo "$SLURM_NTASKS task, $SLURM_CPUS_ON_NODE core, $SLURM_MEM_PER_CPU MB"
srun wc -w input_$SLURM_ARRAY_TASK_ID > count_$SLURM_ARRAY_TASK_ID.txt
