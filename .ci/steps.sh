# The functions with which .ci/run times its steps.

# Print the processor seconds that the machine has used. The shell's own count would lack the peers that outlive their parents.
processor_s() { awk -v ticks="$(getconf CLK_TCK)" '/^cpu / { print int(($2 + $3 + $4 + $7 + $8) / ticks) }' /proc/stat; }

# Begin the step named $1, and note how long the previous one took.
durations= current=
step() {
    local used_s
    used_s=$(processor_s)
    if [ -n "$current" ]; then
        durations+=$(printf '%5d s %5d processor s  %s' $((SECONDS - began_s)) $((used_s - began_used_s)) "$current")$'\n'
        printf '%s' "$durations" | tail -n 1
    fi
    current=$1 began_s=$SECONDS began_used_s=$used_s
    printf '\n== %s\n' "$1"
}
