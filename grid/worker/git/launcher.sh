# The body of a job's `git`. It runs `stand_in.py`, and then the real Git if that had no answer.
# `installation.py` sets `grid_folder` to this script's folder, and defines `grid_answer`.

# Python takes ten times as long to start as Git, so it is spared the commands that it can't know.
case " $* " in
*" rev-parse "* | *" branch "* | *" symbolic-ref "* | *" describe "* | *" status "* | *" diff"* | \
    *" update-index "*)
    grid_answer "$@"
    grid_status=$?
    # This number is `stand_in.NO_ANSWER`.
    [ $grid_status = 99 ] || exit $grid_status
    ;;
esac

# A `git` that precedes ours on PATH may be a wrapper that has called us.
grid_path=:$PATH:
IFS=:
set -f
for grid_entry in ${grid_path##*:"$grid_folder":}; do
    if [ -x "$grid_entry/git" ] && ! [ "$grid_entry" -ef "$grid_folder" ]; then
        exec "$grid_entry/git" "$@"
    fi
done
echo "git: command not found" >&2
exit 127
