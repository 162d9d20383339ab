# Shell prelude with which documents.py runs a page's commands. They run as written, except that
# servers go to the background, and commands that would take a minute or never exit are cut short.
set -eEm
trap 'echo "failed: $BASH_COMMAND"' ERR

# The network namespace is private, and all files outside the working directory are read-only.
ip link set lo up
# Keep ephemeral ports away from those on which members will listen.
echo 45000 60999 > /proc/sys/net/ipv4/ip_local_port_range
# With /32, the source address of a connection is its destination, which the peer certificates include.
for host in 10.0.0.1 10.0.0.11 10.0.0.12 10.0.0.13 10.0.0.14 10.0.0.21 10.0.1.11; do ip address add $host/32 dev lo; done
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
# on m1, or where `log_in` says. But `move`, `leave` and `reset` run on the machine that was added last.
machine=m1

on_machine() {  # NAME ARGUMENTS...: becomes `rusd` on that machine
    export XDG_CONFIG_HOME=/var/lib/$1-config
    echo $BASHPID > "/var/lib/$1.pid"
    exec rusd "${@:2}" --dir "/var/lib/$1"
}

use_system_paths() {  # makes /etc writable, in this namespace only, and has `log_in` link the paths of the systemd unit
    mkdir etc
    mount -t tmpfs tmpfs etc
    mkdir -p etc/upper/rusd etc/work
    mount -t overlay overlay -o "lowerdir=/etc,upperdir=$PWD/etc/upper,workdir=$PWD/etc/work" /etc
    has_system_paths=true
}

log_in() {  # NAME: the following commands run on that machine
    machine=$1
    export XDG_CONFIG_HOME=/var/lib/$1-config
    ln -sfn "$1/pki" /var/lib/rusd-pki
    if [ -n "$has_system_paths" ]; then
        ln -sfn "$1/data" /var/lib/rusd
        ln -sfn "/var/lib/$1/rusd.yaml" /etc/rusd/rusd.yaml
    fi
}

serve_machine() {  # NAME ARGUMENTS...: runs a command that starts the machine's member, and waits for that
    ready=$(($(grep -c 'ready to serve' servers.log) + 1))
    serve on_machine "$@"
}

init_machine() {  # [ARGUMENTS...]: loses all machines, and runs `rusd init` on a new one
    serve_alone 0 true
    rm -rf /var/lib/m[0-9]*
    log_in m1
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
    for name in "$@"; do signal_machine KILL "$name"; done
}

signal_machine() {  # SIGNAL NAME: signals the machine's member, and waits until it has exited
    local pid
    pid=$(cat "/var/lib/$2.pid")
    kill "-$1" "$pid"
    wait "$pid" || true
}

quarantine_data() {  # NAME: has a recovery move the data to a quarantine directory of that name
    rusd snapshot save quarantined.db
    rusd recover quarantined.db
    mv /var/lib/rusd/quarantine-* "/var/lib/rusd/$1"
}

write_and_delete() {  # KEY: writes the key, notes the $moment that a page's time of day stands for, and deletes the key
    rusd ctl put "$1" 3
    # A time is accurate to 2 s, so keep that distance from both writes.
    sleep 4
    moment=$(date -u +%FT%TZ)
    sleep 4
    rusd ctl del "$1"
}

serve_s3() {  # starts MinIO with the bucket `backups`, and exports its address and credentials
    export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ACCESS_KEY_ID=user AWS_SECRET_ACCESS_KEY=not-a-secret
    mkdir -p minio/backups
    MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_UPDATE=off HOME=$PWD \
        minio server --address 127.0.0.1:9000 minio > minio.log 2>&1 &
    until curl -s $AWS_ENDPOINT_URL/minio/health/cluster; do sleep 0.5; done
}

# The standby's page has two sites of one machine each: m1 at site A, and b at site B.

wait_for_standby() {  # TEXT: waits until the status has it
    until command rusd standby status | grep "$1"; do sleep 1; done
}

rebuild_site_a() {  # sets the erased m1 up as a standby of b
    local files=/etc/rusd-site-b
    serve_machine m1 init --name m1 --address 10.0.0.11 --listen-client-urls https://10.0.0.11:2379 \
        --standby-of https://10.0.1.11:2379 --client-ca /var/lib/b/pki/client-ca.crt \
        --standby-cacert $files/rusd-ca.crt --standby-cert $files/standby.crt --standby-key $files/standby.key
    wait_for_standby 'Verified: *up to'
}

recover_site_b() {  # gives b another history, which stops its standby
    signal_machine TERM b
    cp -a /var/lib/b /var/lib/b-before
    serve_machine b recover --yes
    wait_for_standby STOPPED
}

put_site_b_back() {
    lose_machines b
    rm -r /var/lib/b
    mv /var/lib/b-before /var/lib/b
    serve_machine b init
}

rusd() {
    case $* in
        "init --address 10.0.0.11"*) init_machine "${@:4}" ;;
        "init --address 10.0.1.11"*)
            log_in b
            serve_machine b "$@" --name b --listen-client-urls https://10.0.1.11:2379 --listen-peer-urls https://10.0.1.11:2380 ;;
        *" 14:"[0-9][0-9]*) local words=("${@/%*14:[0-9][0-9]/$moment}"); rusd "${words[@]}" ;;
        "join TOKEN --address 10.0.0.12") join_two_machines ;;  # "and likewise on the third"
        "join TOKEN --address "*" --replace "*) lose_machines "$6"; join_machine "${@:4}" ;;
        "join TOKEN --address "*) join_machine "${@:4}"; added=m$machines ;;
        "move --address "*) serve_machine "$added" "$@" --listen-client-urls "https://$3:2379" --listen-peer-urls "https://$3:2380" ;;
        leave) (on_machine "$added" leave) ;;
        reset) (on_machine "$added" reset --yes) ;;
        "reset "*) (on_machine "$machine" "$@" --yes) ;;
        "standby promote"* | "ctl restore "*) command rusd "$@" --yes ;;
        # The oldest timeline. It was written minutes ago, so it still counts as live.
        "archive delete "*) command rusd "${@:1:$#-1}" "$(ls minio/backups/prod | grep -m 1 '^[0-9]')" --yes --force ;;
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

systemctl() {
    case $* in
        "stop rusd") signal_machine TERM "$machine" ;;
        "restart rusd") signal_machine TERM "$machine"; serve_machine "$machine" init ;;
        "disable --now etcd") kill -- "-$etcd_job" ;;
        *) return 1 ;;
    esac
}

chown() { test -e "${@: -1}"; }  # there is no user rusd

scp() { cp "${@:1:$#-1}" "/${3#*:/}"; }  # -r DIRECTORY HOST:PATH: all machines share one file system

openssl() {
    case $1 in
        pkcs12) command openssl "$@" -passout pass:secret ;;
        *) command openssl "$@" ;;
    esac
}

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
