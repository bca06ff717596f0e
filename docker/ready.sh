# The health check of a container: `sh ready.sh ARGUMENTS OF health.py`. An idle container is healthy if its run has succeeded.
# The check itself waits for a starting peer. With a long `start_period` instead, `up --wait` would need minutes to report an error.
deadline=$(($(date +%s) + 3600))
until [ -s /dev/shm/grapevine-exit-code ]; do
    python -I -S "$(dirname "$0")/health.py" "$@"
    status=$?
    if [ "$status" = 0 ]; then
        touch /dev/shm/grapevine-was-ready
        exit 0
    fi
    if [ "$status" = 3 ] || [ -e /dev/shm/grapevine-was-ready ] || [ "$(date +%s)" -ge "$deadline" ]; then
        exit 1
    fi
    sleep 2
done
code=$(cat /dev/shm/grapevine-exit-code)
echo "idle after exit code $code"
[ "$code" = 0 ]
