# A profile that runs each rule of a Snakemake workflow as a job on the grid:
#
#     snakemake --profile PATH/TO/THIS/FOLDER
#
# It needs the package snakemake-executor-plugin-cluster-generic. The machines must share the
# workflow's folder with :rw, and the environment that has Snakemake.
executor: cluster-generic
jobs: 50
latency-wait: 60
cluster-generic-submit-cmd: grid submit -d --in-place --name {name} --cpus {threads}
cluster-generic-status-cmd: status.sh
cluster-generic-cancel-cmd: cancel.sh
# The sidecar cancels the jobs that outlive Snakemake. Remove this line for --immediate-submit.
cluster-generic-sidecar-cmd: sidecar.sh
