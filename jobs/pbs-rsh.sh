#!/bin/sh
# pbs-rsh.sh HOST COMMAND...: a remote shell through PBS, for MPICH's launcher (see pbs.sh).
# The launcher quotes its command for a shell, and pbs_tmrsh starts none.
host=$1
shift
exec pbs_tmrsh "$host" /bin/sh -c "exec $*"
