# shellcheck shell=bash
# The hosts and the operations of docs/kubernetes/kubernetes.md, for the script `kubeadm`. Source lab.sh first.
#
# Member N is the network namespace mN at 10.0.0.1N. Its home directory is $LAB/10.0.0.1N, and its member's files are in $LAB/mN.

member_pids=()

scp() {  # FILE... root@HOST:PATH: stands in for scp in the documented commands
    local target=${*: -1}
    target=${target#root@}
    cp "${@:1:$#-1}" "$LAB/${target/:/}"
}
export -f scp

run_in() {  # DIRECTORY WORDS [PAGE]: runs that documented block in the directory
    local commands
    commands=$(documented "${@:2}")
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

add_member_host() {  # NUMBER
    add_host "m$1" "10.0.0.1$1"
    mkdir "$LAB/10.0.0.1$1"
}

exec_on_host() {  # NUMBER COMMAND...
    exec ip netns exec "m$1" env -C "$LAB/10.0.0.1$1" -u XDG_CONFIG_HOME -u ETCDCTL_ENDPOINTS -u ETCDCTL_CACERT -u ETCDCTL_CERT \
        -u ETCDCTL_KEY "HOME=$LAB/10.0.0.1$1" "${@:2}"
}

on_host() { (exec_on_host "$@"); }

run_member() {  # NUMBER COMMAND...
    exec_on_host "$@" >> "$LAB/m$1.log" 2>&1 &
    member_pids[$1]=$!
}

set_up_member() {  # NUMBER COMMAND: runs a documented `rusd init` or `rusd join`. The hosts have no systemd, hence --dir.
    local command=${2%%#*}
    [ -d "$LAB/10.0.0.1$1" ] || add_member_host "$1"
    [[ $command != *TOKEN* ]] || command=${command/TOKEN/$(on_host 1 rusd invite 2> /dev/null)}
    run_member "$1" sh -c "exec $command --name m$1 --dir $LAB/m$1"
    within 120 grep -q 'ready to serve client requests' "$LAB/m$1.log"
}

join_two_members() {
    local join
    join=$(documented 'rusd init' README.md | grep '^rusd join')
    set_up_member 2 "$join"
    set_up_member 3 "${join/10.0.0.12/10.0.0.13}"
}

set_up_rusd() {  # follows the README, and then steps 2 and 3 of the guide, which has the same commands
    set_up_member 1 "$(documented 'rusd init' README.md | grep '^rusd init')"
    join_two_members
    export ETCDCTL_CACERT=$LAB/m1/pki/client-ca.crt ETCDCTL_CERT=$LAB/m1/pki/root.crt ETCDCTL_KEY=$LAB/m1/pki/root.key
    within 60 has_voters 3 etcdctl member list
    on_host 1 rusd status
    on_host 1 bash -euc "$(documented 'rusd cert kubeadm' README.md)"
    step "kubeadm init"
    run_in "$LAB" 'controlPlaneEndpoint:' > "$LAB/kubeadm.log" 2>&1
}

set_up_etcd() {  # the control, with the files of cluster/kubeadm
    local number
    CERTS=$LAB/certs make -s certs CERTS_ARGS="--host 10.0.0.11 --host 10.0.0.12 --host 10.0.0.13"
    for number in 1 2 3; do
        add_member_host $number
        sed "/INITIAL_CLUSTER=/!{s/=m1/=m$number/; s/10.0.0.11/10.0.0.1$number/}; s|/etc/rusd/pki|$LAB/certs|" cluster/kubeadm/m1.env > "$LAB/m$number.env"
        start_member $number
    done
    export ETCDCTL_CACERT=$LAB/certs/ca.crt ETCDCTL_CERT=$LAB/certs/client.crt ETCDCTL_KEY=$LAB/certs/client.key
    within 60 etcdctl endpoint health
    install -D -m 0644 "$ETCDCTL_CACERT" /etc/kubernetes/pki/etcd/ca.crt
    install -m 0644 "$ETCDCTL_CERT" /etc/kubernetes/pki/apiserver-etcd-client.crt
    install -m 0600 "$ETCDCTL_KEY" /etc/kubernetes/pki/apiserver-etcd-client.key
    step "kubeadm init"
    kubeadm init --config "$LAB/kubeadm.yaml" --upload-certs > "$LAB/kubeadm.log" 2>&1
}

start_member() {  # NUMBER
    if [ "$STORE" = etcd ]; then
        run_member "$1" sh -aec ". $LAB/m$1.env; ETCD_DATA_DIR=$LAB/m$1; exec etcd"
    else
        run_member "$1" rusd --config-file "$LAB/m$1/rusd.yaml"
    fi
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
    step "renewing the API server's certificate"
    on_host 1 bash -euc "$(documented 'for node in' | sed 's/ 10.0.0.20//')"
    check_reconnection
}

rotate_ca() {
    step "rotating the CA"
    cp -r /etc/kubernetes/pki "$LAB/pki.old"
    if on_host 1 rusd cert rotate-ca; then
        echo "the CA was removed while the API server needed it"
        return 1
    fi
    check_reconnection
    renew_certificates
    run_in . 'mv manifests/kube-apiserver.yaml' > /dev/null

    step "removing the old CA"
    on_host 1 rusd cert rotate-ca
    check_reconnection
    if ETCDCTL_CERT=$LAB/pki.old/apiserver-etcd-client.crt ETCDCTL_KEY=$LAB/pki.old/apiserver-etcd-client.key etcdctl member list 2> /dev/null; then
        echo "a certificate of the old CA is still accepted"
        return 1
    fi
}

# Prints the HTTP status of each request until the load is stopped. Unlike kubectl, curl repeats no request.
send_requests() {  # PATH CURL_FLAG...
    local pki=/etc/kubernetes/pki
    until [ -e "$LAB/load.stop" ]; do
        curl --silent --max-time 60 --cacert $pki/ca.crt --cert "$LAB/admin.pem" --rate 10/s --output /dev/null \
            --write-out '%{http_code}\n' "${@:2}" "https://10.0.0.10:6443/api/v1/namespaces/load/$1?request=[1-20]" || true
    done
}

has_responses() { [ "$(wc -l < "$LAB/load")" -ge "$1" ]; }  # COUNT

await_more_responses() { within 120 has_responses $(($(wc -l < "$LAB/load") + $1)); }  # COUNT

# The API server counts the failed requests to its store, also those of its controllers and those that it repeats.
store_errors() { kubectl get --raw /metrics | awk '/^etcd_request_errors_total/ {sum += $NF} END {print sum + 0}'; }

add_users() {  # NAME
    local number
    for number in 1 2 3; do
        on_host 1 rusd cert issue "$1$number" --prefix "/$1$number/" --out users > /dev/null
    done
}

rotate_ca_under_load() {
    local process errors number pids=()
    step "adding users and rotating the CA under load"
    kubectl create namespace load
    within 120 kubectl --namespace load get serviceaccount default
    awk '/client-(certificate|key)-data/ {print $2}' "$KUBECONFIG" | while read -r data; do base64 -d <<< "$data"; done > "$LAB/admin.pem"
    process=$(api_server_process)
    errors=$(store_errors)
    : > "$LAB/load"
    for number in 1 2 3; do
        send_requests configmaps --json '{"metadata": {"generateName": "load-"}}' >> "$LAB/load" &
        pids+=($!)
    done
    send_requests serviceaccounts/default >> "$LAB/load" &
    pids+=($!)
    await_more_responses 100

    add_users before
    if on_host 1 rusd cert rotate-ca; then
        echo "the CA was removed while the API server needed it"
        return 1
    fi
    add_users during
    for number in 1 2 3; do on_host 1 rusd cert revoke "before$number" > /dev/null; done
    # A rotation waits for the connections of the previous certificate. Restarting the members in turn replaces them.
    renew_certificates
    step "removing the old CA under load"
    on_host 1 rusd cert rotate-ca --wait 120s
    add_users after
    await_more_responses 400

    touch "$LAB/load.stop"
    wait "${pids[@]}"
    step "responses by HTTP status: $(sort "$LAB/load" | uniq -c | xargs)"
    step "failed requests to the store: $errors before, $(store_errors) now"
    [ "$(grep -cv '^20[01]$' "$LAB/load")" = 0 ]
    [ "$(store_errors)" = "$errors" ]
    [ "$(api_server_process)" = "$process" ]
}

api_server_files() { (cd /etc/kubernetes && sha256sum manifests/kube-apiserver.yaml pki/etcd/ca.crt pki/apiserver-etcd-client.*); }

has_configmap() { kubectl --request-timeout=10s get configmap "$1"; }  # NAME

lacks_configmap() { [[ $(has_configmap "$1" 2>&1) == *'(NotFound)'* ]]; }  # NAME: any other failure is no absence

save_snapshot() {  # NAME: the ConfigMap NAME-kept is in $LAB/NAME.db, and NAME-lost is written afterwards
    kubectl create configmap "$1-kept"
    on_host 1 rusd snapshot save "$LAB/$1.db"
    kubectl create configmap "$1-lost"
}

lose_machine() {  # NUMBER: only its address remains
    stop_member "$1" KILL
    rm -r "${LAB:?}/m$1" "$LAB/10.0.0.1$1"
    mkdir "$LAB/10.0.0.1$1"
    mv "$LAB/m$1.log" "$LAB/m$1-lost.log"
}

recover_first_member() {  # [SNAPSHOT]: the command stops the member, and takes its place
    local previous=${member_pids[1]}
    run_member 1 rusd recover "$@" --yes --dir "$LAB/m1"
    within 120 test ! -e "/proc/$previous"
}

check_recovery() {  # NAME FILES: FILES is the earlier output of api_server_files
    within 180 has_voters 3 etcdctl member list
    within 120 etcdctl endpoint health
    within 300 api_writes
    within 60 has_configmap "$1-kept"
    # This list comes from the API server's cache, which must have noticed the recovery.
    within 120 cache_matches_store
    [ "$(api_server_files)" = "$2" ]
}

cache_matches_store() {
    local path=/api/v1/namespaces/default/configmaps cached stored
    cached=$(kubectl get --raw "$path?resourceVersion=0" | grep -o '"name":"[^"]*"' | sort) &&
        stored=$(etcdctl get --prefix --keys-only /registry/configmaps/default/ | sed -n 's|.*/\(.*\)|"name":"\1"|p' | sort) &&
        [ "$cached" = "$stored" ]
}

go_back_to_snapshot() {
    local files
    step "going back to a snapshot"
    files=$(api_server_files)
    save_snapshot back
    recover_first_member "$LAB/back.db"
    within 300 lacks_configmap back-lost
    check_recovery back "$files"
}

lose_two_machines() {
    local files
    step "m2 and m3 are lost"
    files=$(api_server_files)
    kubectl create configmap two-kept
    # A linearizable read on m1 proves that the survivor has this write.
    ETCDCTL_ENDPOINTS=https://10.0.0.11:2379 etcdctl get --keys-only /registry/configmaps/default/two-kept | grep two-kept
    lose_machine 2
    lose_machine 3
    recover_first_member
    within 300 api_writes
    join_two_members
    check_recovery two "$files"
}

lose_all_machines() {
    local files number
    step "all machines are lost"
    files=$(api_server_files)
    mv "$LAB/m1/pki/recovery.key" "$LAB/recovery.key"
    save_snapshot all
    for number in 1 2 3; do lose_machine $number; done
    set_up_member 1 "rusd init --address 10.0.0.11 --from $LAB/all.db --recovery-key-file $LAB/recovery.key"
    within 300 lacks_configmap all-lost
    join_two_members
    check_recovery all "$files"
}

replace_members() {
    local process
    step "m4 replaces m3"
    stop_member 3 KILL
    within 60 api_writes
    set_up_member 4 "$(documented 'replace m3' docs/operations/machines.md)"
    ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS/10.0.0.13/10.0.0.14}
    within 180 has_voters 3 etcdctl member list
    process=$(api_server_process)
    sed -i s/10.0.0.13/10.0.0.14/ /etc/kubernetes/manifests/kube-apiserver.yaml /etc/kubernetes/kubeadm-rusd.yaml
    within 180 test ! -e "/proc/${process#pid=}"
    within 300 api_writes
    kubectl -n kube-system get configmap kubeadm-config -o yaml | sed s/10.0.0.13/10.0.0.14/ | kubectl replace -f -

    step "m1 loses its disk"
    stop_member 1 KILL
    rm -r "$LAB/m1/data"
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
    join=$(documented print-join-command | sed "s|/etc/kubernetes/kubeadm-rusd.yaml|$1|" | (cd "$LAB" && bash -eu))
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
