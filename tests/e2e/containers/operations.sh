# shellcheck shell=bash
# The hosts and the operations of docs/kubernetes/kubernetes.md, for the script `kubeadm`. Source lab.sh first.
#
# $LAB stands in for the checkout. Member N is the network namespace mN at 10.0.0.1N, with its own files in $LAB/10.0.0.1N.

export members='10.0.0.11 10.0.0.12 10.0.0.13' nodes=10.0.0.10 CHECKOUT=$PWD
member_pids=()

scp() {  # FILE... root@HOST:PATH: stands in for scp in the documented commands
    local target=${*: -1}
    target=${target#root@}
    cp "${@:1:$#-1}" "$LAB/${target/:/}"
}
make() { CERTS=$LAB/certs command make -s -C "$CHECKOUT" "$@"; }
export -f scp make

run_in() {  # DIRECTORY WORDS: runs that documented block in the directory
    local commands
    commands=$(documented "$2")
    (cd "$1" && timeout 900 bash -euc "$commands")
}

add_host() {  # NAME ADDRESS
    ip netns add "$1"
    ip link add "$1" type veth peer name eth0 netns "$1"
    ip link set "$1" master lab up
    ip -n "$1" link set lo up
    ip -n "$1" link set eth0 up
    ip -n "$1" address add "$2/24" dev eth0
}

install_member() {  # NUMBER
    add_host "m$1" "10.0.0.1$1"
    mkdir -p /etc/rusd "$LAB/10.0.0.1$1"/etc/{rusd/pki,systemd/system}
    documented 'scp cluster/rusd.service' | sed "s/m1/m$1/; s/10.0.0.11/10.0.0.1$1/" | (cd "$LAB" && bash -eu)
}

start_member() {  # NUMBER: runs it as the systemd unit does
    # shellcheck disable=SC2016  # expanded on the host
    ETCD_DATA_DIR=$LAB/m$1 ip netns exec "m$1" env -u ETCDCTL_ENDPOINTS -u ETCDCTL_CACERT -u ETCDCTL_CERT -u ETCDCTL_KEY \
        sh -aec 'mount --bind "$0/etc/rusd" /etc/rusd; . /etc/rusd/rusd.env; exec "$STORE"' "$LAB/10.0.0.1$1" \
        >> "$LAB/m$1.log" 2>&1 &
    member_pids[$1]=$!
}

stop_member() {  # NUMBER SIGNAL
    kill "-$2" "${member_pids[$1]}"
    wait "${member_pids[$1]}" 2> /dev/null || true
}

has_voters() {  # COUNT COMMAND...: whether the command lists exactly that many members, all started and none a learner
    local listed
    listed=$("${@:2}") && [ "$(wc -l <<< "$listed")" = "$1" ] && [ "$(grep -c ', started, .*false$' <<< "$listed")" = "$1" ]
}

api_writes() { kubectl --request-timeout=10s "$@" label --overwrite namespace default "written-at=$(date +%s%N)"; }

api_server_process() { ss -Hltnp 'sport = 6443' | grep -o 'pid=[0-9]*'; }

# Open connections hide a wrong certificate, so this closes them all. The API server must not need a restart to recover.
check_reconnection() {
    local number process
    process=$(api_server_process)
    for number in 1 2 3; do
        stop_member $number TERM
        start_member $number
        within 120 etcdctl endpoint health
        within 60 api_writes
    done
    [ "$(api_server_process)" = "$process" ]
}

serves_certificate() {  # ADDRESS FILE
    cmp "$2" <(openssl s_client -connect "$1" < /dev/null 2> /dev/null | openssl x509)
}

renew_certificates() {
    local host
    step "renewing the certificates"
    run_in "$LAB" 'certs/{server,peer}'
    for host in $members; do
        serves_certificate "$host:2379" "$LAB/certs/server.crt"
        serves_certificate "$host:2380" "$LAB/certs/peer.crt"
    done
    check_reconnection
}

rotate_ca() {
    step "rotating the CA"
    run_in "$LAB" 'mv -T certs'
    run_in "$LAB" 'scp certs/ca.crt'
    run_in . 'mv manifests/kube-apiserver.yaml' > /dev/null
    renew_certificates

    step "removing the old CA"
    run_in "$LAB" 'END CERTIFICATE'
    run_in "$LAB" 'scp certs/ca.crt'
    check_reconnection  # passes only if the running API server has loaded its new client certificate
    run_in . 'mv manifests/kube-apiserver.yaml' > /dev/null
    within 60 api_writes
    if ETCDCTL_CERT=$LAB/certs.old/client.crt ETCDCTL_KEY=$LAB/certs.old/client.key etcdctl member list 2> /dev/null; then
        echo "a certificate of the old CA is still accepted"
        return 1
    fi
}

replace_members() {
    local id process
    step "m4 replaces m3"
    id=$(etcdctl member list | sed -n 's/, started, m3,.*//p')
    stop_member 3 KILL
    within 60 api_writes
    documented 'member remove ID' | sed "s/ ID/ $id/" | (cd "$LAB" && bash -eu)
    install_member 4
    start_member 4
    ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS/10.0.0.13/10.0.0.14}
    within 180 has_voters 3 etcdctl member list
    process=$(api_server_process)
    sed -i s/10.0.0.13/10.0.0.14/ /etc/kubernetes/manifests/kube-apiserver.yaml "$LAB/kubeadm.yaml"
    within 180 test ! -e "/proc/${process#pid=}"
    within 300 api_writes
    kubectl -n kube-system get configmap kubeadm-config -o yaml | sed s/10.0.0.13/10.0.0.14/ | kubectl replace -f -

    step "m1 loses its disk"
    stop_member 1 KILL
    rm -r "$LAB/m1"
    within 60 api_writes
    start_member 1
    within 180 etcdctl endpoint health
    within 60 has_voters 3 etcdctl member list
}

on_second_node() { nsenter --target "$second_node_pid" --mount --net --uts "$@"; }

join_second_node() {  # CONFIGURATION_FILE
    local join
    step "a second control plane node joins"
    add_host second 10.0.0.20
    ip -n second route add default via 10.0.0.1
    mkdir "$LAB/second"
    # A kubelet kills the pods in its control group that it does not know, so this one gets another group.
    # shellcheck disable=SC2016  # expanded on the node
    LAB=$LAB/second nsenter --net=/run/netns/second unshare --mount --uts bash -c '
        . tests/e2e/containers/lab.sh
        start_kubelet second --cgroup-root=/kubepods-second --cgroups-per-qos=false --enforce-node-allocatable=
        touch "$LAB/started"
        wait' &
    second_node_pid=$!
    within 300 test -e "$LAB/second/started"
    if [ "$STORE" = stacked ]; then
        ctr -n k8s.io images export - "$(stacked_image)" | on_second_node ctr -n k8s.io images import - > /dev/null
    fi
    join=$(documented print-join-command | sed "s/kubeadm.yaml/$1/" | (cd "$LAB" && bash -eu))
    on_second_node sh -c "$join" > "$LAB/join.log" 2>&1
    within 180 api_writes --server=https://10.0.0.20:6443
    kubectl wait --for=condition=Ready node/second --timeout=180s
    kubectl cordon second  # there is no pod network between the nodes
}

stacked_image() { awk '/imageRepository/ {name = $2} /imageTag/ {print name "/etcd:" $2}' cluster/kubeadm/stacked.yaml; }

upgrade_kubernetes() {  # FLAG...: the lab has only one version of Kubernetes, which is therefore also the target
    step "kubeadm upgrade"
    within 400 kubectl -n kube-system wait --for=condition=Ready pods --selector=tier=control-plane
    kubeadm upgrade apply --yes "$(kubeadm version -o short)" "$@" > "$LAB/upgrade.log" 2>&1
    on_second_node kubeadm upgrade node "$@" >> "$LAB/upgrade.log" 2>&1
    within 60 api_writes
    within 60 api_writes --server=https://10.0.0.20:6443
}
