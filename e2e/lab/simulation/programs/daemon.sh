#!/bin/sh
# daemon.sh run FILES COMMAND...   runs a daemon
# daemon.sh stop FILES SIGNAL      ends the daemon, and waits for its exit
#
# FILES.log has the output and FILES.pid the process ID. The caller of `run` creates FILES.active, which exists until
# the daemon has ended for good. While FILES.restart exists, the daemon starts again a second after each exit.
action=$1
files=$2
shift 2

run_once() {
    "$@" &
    echo $! > "$files.pid"
    wait $!
    status=$?
    rm -f "$files.pid"
}

run() {
    if [ ! -e "$files.restart" ]; then
        run_once "$@"
        echo "exit status $status"
    fi
    while [ -e "$files.restart" ]; do
        run_once "$@"
        [ ! -e "$files.restart" ] || sleep 1
    done
    rm -f "$files.active"
}

stop() {
    rm -f "$files.restart"
    signalled=
    while [ -e "$files.active" ]; do
        # A daemon that is just starting has no process ID yet.
        if read -r pid 2> /dev/null < "$files.pid" && [ "$pid" != "$signalled" ]; then
            kill "-$1" "$pid"
            signalled=$pid
        fi
        sleep 0.05
    done
}

case $action in
    run) run "$@" >> "$files.log" 2>&1 ;;
    stop) stop "$1" ;;
esac
