#!/bin/bash
# Simulates a box of water with GROMACS, which resumes with -cpi. $1 is the number of steps.
# With -1, it runs until the test makes the file $CONTROL/hurry, and then on to a round number of steps.
# The result's first line is the number of steps.
set -e
if [ ! -e water.tpr ]; then
    gmx -quiet solvate -cs spc216 -box 2 2 2 -o water.gro
    printf '#include "oplsaa.ff/forcefield.itp"\n#include "oplsaa.ff/spc.itp"\n' >water.top
    printf '[ system ]\nwater\n[ molecules ]\nSOL %s\n' "$(grep -c OW water.gro)" >>water.top
    printf '%s\n' "nsteps = $1" 'dt = 0.001' 'rcoulomb = 0.8' 'rvdw = 0.8' 'nstlog = 100' \
        'coulombtype = reaction-field' 'nstxout-compressed = 100' 'nstenergy = 100' >water.mdp
    gmx -quiet grompp -f water.mdp -c water.gro -p water.top -o water.tpr -maxwarn 3
fi
simulate=(gmx -quiet mdrun -s water.tpr -cpi state.cpt -cpt 0.03 -reprod -nt 1 -c final.gro)
steps=$1
if [ "$steps" = -1 ]; then
    # mdrun saves and exits after SIGTERM, which it handles from before its first checkpoint.
    touch began
    "${simulate[@]}" &
    until [ -e "$CONTROL/hurry" ] && [ state.cpt -nt began ]; do
        kill -0 $!
        sleep 0.1
    done
    kill $!
    wait $! || true
    step=$(gmx -quiet dump -cp state.cpt | awk '$1 == "step" { print $3 }')
    steps=$((step / 1000 * 1000 + 2000))
    gmx -quiet convert-tpr -s water.tpr -nsteps "$steps" -o finite.tpr
    mv finite.tpr water.tpr
fi
"${simulate[@]}"
{ echo "$steps" && cat final.gro traj_comp.xtc | sha256sum; } >result
