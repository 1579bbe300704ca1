# Usage: dash children.sh CODE
#
# Runs CODE 50 times while background commands end, and counts the equal lines of its output.
# Errors are ignored. The round's number is $round.
#
# dash catches SIGCHLD without SA_RESTART. Some of its versions repeat an interrupted `open` unless
# the signal has a trap, so this script sets one.
{
    trap : CHLD
    round=0
    while [ $round -lt 50 ]; do
        [ $((round % 3)) = 0 ] && { true & }
        round=$((round + 1))
        eval "$1"
    done
    # A trapped signal also ends `wait`.
    until wait; do :; done
} 2> /dev/null | uniq -c
