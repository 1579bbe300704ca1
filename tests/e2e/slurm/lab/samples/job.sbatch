#!/bin/bash -l

# A bioinformatics core's style: line N of a list names the sample of task N.
#SBATCH -J align
#SBATCH -p short
#SBATCH -c 2 --mem 1G
#SBATCH -t 0-01:00
#SBATCH -a 1-3%2
#SBATCH -o logs/%x_%A_%a.out
#SBATCH -e logs/%x_%A_%a.err

set -euo pipefail
mkdir -p logs results
READS=$SLURM_SUBMIT_DIR/reads
SAMPLE=$(sed -n "${SLURM_ARRAY_TASK_ID}p" samples.txt)

echo "aligning $SAMPLE with $SLURM_CPUS_PER_TASK threads in $SLURM_MEM_PER_NODE MB"
cp "${READS}/${SAMPLE}_R1.fq" "$TMPDIR/$SLURM_JOB_ID.fq"
sort --parallel="$SLURM_CPUS_PER_TASK" "$TMPDIR/$SLURM_JOB_ID.fq" > "results/$SAMPLE.sorted"
rm "$TMPDIR/$SLURM_JOB_ID.fq"
grep -c GATTACA "results/$SAMPLE.sorted" || { echo "$SAMPLE has no match" >&2; exit 3; }
