# Shell prelude with which documents.py runs a page's commands. They run as written, except that
# servers go to the background, and commands that would take a minute or never exit are cut short.
set -eEm
trap 'echo "failed: $BASH_COMMAND"' ERR

# The network namespace is private, and all files outside the working directory are read-only.
ip link set lo up
# Keep ephemeral ports away from those on which members will listen.
echo 45000 60999 > /proc/sys/net/ipv4/ip_local_port_range
# With /32, the source address of a connection is its destination, which the peer certificates include.
for host in 10.0.0.1 10.0.0.11 10.0.0.12 10.0.0.13 10.0.0.14 10.0.0.21; do ip address add $host/32 dev lo; done
mount --bind "$PWD" "$PWD"
mount --bind "$PWD/machine" /var/lib
mkdir -p log/rusd
mount --bind "$PWD/log" /var/log
mount -o remount,bind,ro /
cd "$PWD"
export TMPDIR=$PWD/machine
unset MAKEFLAGS VENV  # the pages use .venv, even if the tests were started with `make VENV=...`

serve() {  # COMMAND...: starts it in the background, and waits until $ready servers are ready
    "$@" >> servers.log 2>&1 &
    for _ in $(seq 1200); do
        [ "$(cat servers.log cluster.etcd/*.log 2>/dev/null | grep -c 'ready to serve')" -lt "$ready" ] || return 0
        sleep 0.1
    done
    tail -n 20 servers.log
    return 1
}

serve_alone() {  # SERVERS COMMAND...: kills the earlier servers, and starts these on the same ports
    for job in $(jobs -p); do kill -KILL -- "-$job" 2>/dev/null || true; done
    wait || true
    # The shell waits for only its own children; their children may still hold the ports.
    for _ in $(seq 600); do
        [ -n "$(ss --no-header --tcp --listening)" ] || break
        sleep 0.1
    done
    rm -f servers.log cluster.etcd/*.log
    ready=$1
    serve "${@:2}"
}

make() {
    installed="-o .venv/ready -o .venv/tester -o .venv/server"  # never reinstall: there is no network
    case $1 in
        run) serve_alone 1 command make $installed "$@" ;;
        cluster) serve_alone 3 command make $installed "$@" ;;
        certs) command make $installed "$@" ;;
        *) grep -q "^$1:" Makefile cluster/release.mk ;;
    esac
}

on_three_machines() {  # COMMAND...: runs m1's command (at 10.0.0.11) for m1, m2 and m3
    local n word words
    for n in 1 2 3; do
        words=()
        for word in "$@"; do
            [[ $word = m1=* ]] || word=${word/10.0.0.11/10.0.0.1$n}
            [[ $word = m1=* ]] || word=${word/#m1/m$n}
            words+=("${word/#\/var\/lib\/rusd-pki//var/lib/m$n/pki}")
        done
        "${words[@]}" &
    done
    wait
}

# Machines from `rusd init` and `rusd join` are the directories /var/lib/m1, /var/lib/m2 and so on. A page's commands run
# on m1, except that `move`, `leave` and `reset` run on the machine that was added last.

on_machine() {  # NAME ARGUMENTS...: becomes `rusd` on that machine
    [ "$1" = m1 ] || export XDG_CONFIG_HOME=/var/lib/$1-config
    echo $BASHPID > "/var/lib/$1.pid"
    exec rusd "${@:2}" --dir "/var/lib/$1"
}

serve_machine() {  # NAME ARGUMENTS...: runs a command that starts the machine's member, and waits for that
    ready=$(($(grep -c 'ready to serve' servers.log) + 1))
    serve on_machine "$@"
}

init_machine() {  # [ARGUMENTS...]: loses all machines, and runs `rusd init` on a new one
    serve_alone 0 true
    rm -rf /var/lib/m[0-9]* "$XDG_CONFIG_HOME"
    ln -sfn m1/pki /var/lib/rusd-pki
    machines=1
    ready=1
    serve on_machine m1 init --name m1 --address 10.0.0.11 "$@"
}

join_machine() {  # ADDRESS [ARGUMENTS...]: only m1 can also listen on 127.0.0.1
    machines=$((machines + 1))
    serve_machine m$machines join "$(command rusd invite)" --name m$machines --address "$1" \
        --listen-client-urls "https://$1:2379" "${@:2}"
}

join_two_machines() {
    join_machine 10.0.0.12
    join_machine 10.0.0.13
    until [ "$(command rusd ctl member list | grep -c ', started, .*, false$')" = 3 ]; do sleep 0.5; done
}

lose_machines() {  # NAME...
    for name in "$@"; do kill -KILL "$(cat "/var/lib/$name.pid")"; done
}

rusd() {
    case $* in
        "init --address 10.0.0.11"*) init_machine "${@:4}" ;;
        "join TOKEN --address 10.0.0.12") join_two_machines ;;  # "and likewise on the third"
        "join TOKEN --address "*" --replace "*) lose_machines "$6"; join_machine "${@:4}" ;;
        "join TOKEN --address "*) join_machine "${@:4}"; added=m$machines ;;
        "move --address "*) serve_machine "$added" "$@" --listen-client-urls "https://$3:2379" --listen-peer-urls "https://$3:2380" ;;
        leave) (on_machine "$added" leave) ;;
        reset) (on_machine "$added" reset --yes) ;;
        recover) lose_machines m2 m3; serve_machine m1 recover --yes ;;
        "recover "*) serve_machine m1 "$@" --yes ;;
        --version) command rusd "$@" ;;
        "--name m1 --data-dir "*) serve_alone 3 on_three_machines command rusd "$@" ;;
        --*"--initial-cluster-state existing"*) ready=$((ready + 1)); serve command rusd "$@" ;;
        --*) serve_alone 1 command rusd "$@" ;;
        "snapshot restore "*"--name m1 "*) (on_three_machines command rusd "$@") ;;
        "ctl member "*) until command rusd "$@"; do sleep 0.5; done ;;  # the pages say to retry
        "ctl lease grant"*) command rusd ctl lease grant 600 ;;  # must outlast the next command on a busy machine
        "check perf"*) command rusd "$@" --seconds=10 | grep Throughput ;;
        "ctl watch"*) command rusd "$@" & ;;  # in a terminal of its own
        *) command rusd "$@" ;;
    esac
}
.venv/bin/rusd() { rusd "$@"; }

etcd() {
    case $* in
        # Here, a connection's source address is not that of the member's own machine.
        "--name m1 --data-dir "*) serve_alone 3 on_three_machines command etcd "$@" --experimental-peer-skip-client-san-verification ;;
        *) command etcd "$@" ;;
    esac
}

etcdutl() {
    case $* in
        "snapshot restore "*"--name m1 "*) (on_three_machines command etcdutl "$@") ;;
        *) command etcdutl "$@" ;;
    esac
}

fails_with() {  # TEXT COMMAND...: succeeds if the command fails and prints the text
    local output
    if output=$("${@:2}" 2>&1); then return 1; fi
    echo "$output"
    [[ $output = *"$1"* ]]
}

curl() {
    case $1 in
        -N) command curl --max-time 1 "$@" || [ $? = 28 ] ;;  # a watch never ends
        *) command curl --fail "$@" ;;
    esac
}

ID() {  # the member that a page's ID stands for: a learner, otherwise the last follower
    command rusd ctl endpoint status --cluster -w json | python -c '
import json, sys
found = [each for each in json.load(sys.stdin)]
follows = [each for each in found if each["Status"]["leader"] != each["Status"]["header"]["member_id"]]
follows.sort(key=lambda each: (each["Status"].get("isLearner", False), int(each["Endpoint"].rpartition(":")[2])))
print("%x" % follows[-1]["Status"]["header"]["member_id"])'
}

serve_alone 1 command rusd --data-dir machine/first.etcd  # until the page starts its own
