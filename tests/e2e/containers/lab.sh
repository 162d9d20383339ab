# shellcheck shell=bash disable=SC2153  # LAB comes from the environment
# Functions for scripts that need a Kubernetes node with real containers. Source this file from the checkout's root.
# `lab` is the shortest example.
#
# A script calls `prepare_lab`, and then `run_isolated` with itself as the command. That second run has $LAB set to an
# empty directory, and calls `start_node`, `kubeadm init` and `start_addons`. The node is 10.0.0.10 in a network
# namespace without outside access. Its processes and mounts are gone when the command exits.
#
# It runs as root. On PATH are kubeadm, kubelet, kubectl, the control plane's programs and coredns, as conda-forge's
# packages kubernetes-node, kubernetes-server, kubernetes-client and coredns install them, and Go, which builds etcd and
# a provisioner of volumes. From Debian it needs containerd, containernetworking-plugins, conntrack, debootstrap,
# iproute2 and iptables. Only one lab can run on a machine, because kubelets share the control group "kubepods".
# The kubelet evicts pods unless 15 % of the file system is free.
# The check of the host's kernel settings fails if another test adds or removes a network device meanwhile.
set -Eeuo pipefail

step() { printf '%3d s: %s\n' $SECONDS "$*"; }
trap '[ $BASH_SUBSHELL -gt 0 ] || { step "FAILED: $BASH_COMMAND"; [ -z "${LAB:-}" ] || tail -n 5 "$LAB"/*.log; }' ERR

within() {  # SECONDS COMMAND...: repeats the command until it succeeds
    local last=$((SECONDS + $1))
    shift
    until "$@" > "$LAB/output" 2>&1; do
        [ $SECONDS -lt $last ] || { echo "timed out: $*"; cat "$LAB/output"; return 1; }
        sleep 0.2
    done
}

documented() {  # WORDS [PAGE]: prints the first shell block with these words, by default in docs/kubernetes/kubernetes.md
    awk -v RS='```' -v words="$1" '/^sh\n/ && index($0, words) {sub(/^sh\n/, ""); print; exit}' \
        "${2:-docs/kubernetes/kubernetes.md}" | grep ''  # fails if there is none
}

# Outside the namespaces.

PROGRAMS=(kube-apiserver kube-controller-manager kube-scheduler kube-proxy coredns)
PROVISIONER=github.com/rancher/local-path-provisioner@v0.0.37

prepare_lab() {  # fetches everything that needs a network, and creates the directory $LABS
    local program etcd key
    for program in "${PROGRAMS[@]}" kubeadm kubelet kubectl containerd conntrack debootstrap go; do
        command -v "$program" >/dev/null || { echo "$program is not on PATH" >&2; exit 1; }
    done
    etcd=$(tests/fetch-etcd 3.7)
    PATH=$(realpath "${VENV:-.venv}")/bin:$etcd:$PATH
    LABS=$(mktemp -d /tmp/rusd-lab-XXXXXX)
    trap 'rm -rf "$LABS"' EXIT
    key=$({ declare -f build_node_images; cat tests/e2e/containers/read-only-kernel; kubeadm version -o short
        echo "${PROGRAMS[*]} $PROVISIONER $etcd"; } | sha256sum | cut -c-16)
    export NODE_IMAGES=${XDG_CACHE_HOME:-$HOME/.cache}/rusd-tests/lab-$key
    if [ ! -e "$NODE_IMAGES/images.tar" ]; then
        step "images: one Debian with all programs, cached in $NODE_IMAGES"
        build_node_images "$LABS"
    fi
}

build_node_images() {  # SCRATCH_DIRECTORY: writes stand-ins for the images of registry.k8s.io into $NODE_IMAGES
    local work=$1 bin=$1/root/usr/local/bin program sources layer images=()
    mkdir -p "$NODE_IMAGES"
    debootstrap --variant=minbase --include=busybox,conntrack,iptables bookworm "$work/root" > /dev/null
    for program in "${PROGRAMS[@]}" etcd etcdctl; do cp "$(command -v "$program")" "$bin"; done
    CGO_ENABLED=0 GOBIN=$bin go install -trimpath -ldflags=-s $PROVISIONER
    sources=$(go mod download -json $PROVISIONER | sed -n 's/.*"Dir": "\(.*\)".*/\1/p')
    install -m 0644 "$sources/deploy/local-path-storage.yaml" "$NODE_IMAGES"
    # kube-proxy's container is privileged, so it gets a writable /proc/sys and /sys of its own.
    cp tests/e2e/containers/read-only-kernel "$bin"
    mv "$bin/kube-proxy" "$work/root/usr/bin"
    printf '#!/bin/sh\nexec read-only-kernel --writable-net /usr/bin/kube-proxy "$@"\n' > "$bin/kube-proxy"
    # The entry point of all images. Kubernetes' own pods override it, except for CoreDNS and the pause container. The
    # pods of the checks serve the name of their image over HTTP.
    cat > "$bin/start" <<'END'
#!/bin/sh
[ "$1" != -v ] || exit 0  # the health check of `kubeadm upgrade`
[ $# -eq 0 ] || exec coredns "$@"
trap exit TERM
if [ $IMAGE = kubernetes ]; then
    sleep infinity &
else
    echo $IMAGE > /srv/index.html
    busybox httpd -f -h /srv &
fi
wait
END
    chmod +x "$bin/start" "$bin/kube-proxy"
    tar -C "$work/root" -cf "$work/layer.tar" .
    layer=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
    image() {  # NAME TAG...
        cat > "$work/$1.json" <<END
{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/usr/local/bin/start"],
 "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "IMAGE=$1"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$layer"]}}
END
        local tags
        tags=$(printf '"%s"\n' "${@:2}" | paste -sd,)
        images+=("{\"Config\": \"$1.json\", \"Layers\": [\"layer.tar\"], \"RepoTags\": [$tags]}")
    }
    # shellcheck disable=SC2046  # one argument per image
    image kubernetes $(kubeadm_images) "rancher/local-path-provisioner:${PROVISIONER#*@}" busybox:latest
    image one one:latest
    image two two:latest
    (IFS=,; echo "[${images[*]}]") > "$work/manifest.json"
    tar -C "$work" -cf "$NODE_IMAGES/images.new" manifest.json {kubernetes,one,two}.json layer.tar
    mv "$NODE_IMAGES/images.new" "$NODE_IMAGES/images.tar"
    rm -rf "$work/root" "$work/layer.tar" "$work"/*.json
}

kubeadm_images() { kubeadm config images list --kubernetes-version "$(kubeadm version -o short)"; }

kernel_settings() {  # prints the host's settings, except for counters
    # The kernel generates tcp_fastopen_key when any program on the host first uses TCP Fast Open.
    find /proc/sys /sys/module/nf_conntrack/parameters -type f -perm -0600 ! -name ns_last_pid ! -name tcp_fastopen_key \
        -print0 2> /dev/null | sort -z | xargs -0 grep -s '' || true
}

run_isolated() {  # NAME COMMAND...: runs the command in new namespaces, with LAB=$LABS/NAME
    local status=0
    mkdir "$LABS/$1"
    kernel_settings > "$LABS/kernel-settings"
    LAB=$LABS/$1 unshare --net --uts --pid --fork --mount-proc --kill-child \
        tests/e2e/containers/read-only-kernel --writable-net "${@:2}" || status=$?
    find /sys/fs/cgroup -depth -type d \( -path '*/kubepods*' -o -path '*/k8s.io*' \) -exec rmdir {} + || true
    if ! kernel_settings | diff "$LABS/kernel-settings" -; then
        step "FAILED: the host's kernel settings changed while the lab ran"
        exit 1
    fi
    [ $status -eq 0 ] || exit $status
    step "the host's kernel settings are unchanged"
}

# Inside the namespaces.

private_directory() {  # DIRECTORY...: mounts an empty directory over each
    local directory
    for directory in "$@"; do
        mkdir -p "$directory" "$LAB/own$directory"
        mount --bind "$LAB/own$directory" "$directory"
    done
}

start_node() {  # creates the network, and starts the node 10.0.0.10
    step "the node"
    if [ "$(stat -f -c %T /proc/sys/kernel/panic)" != tmpfs ] || [ -w /proc/sys/vm/swappiness ]; then
        echo "not starting a kubelet that could change the host's kernel settings: use run_isolated" >&2
        exit 1
    fi
    { cat /etc/hosts; echo 10.0.0.10 k8s.lab node; } > "$LAB/hosts"
    mount --bind "$LAB/hosts" /etc/hosts
    ip link set lo up
    ip link add lab type bridge
    ip link set lab up
    ip address add 10.0.0.10/24 dev lab
    ip route add default via 10.0.0.1
    start_kubelet node
    export KUBECONFIG=/etc/kubernetes/admin.conf
}

start_kubelet() {  # HOST_NAME FLAG...: starts containerd, and a kubelet as soon as kubeadm has configured it
    mount --make-rshared /
    private_directory /etc/{cni/net.d,kubernetes} /run/{containerd,netns} /var/lib/{cni,containerd,etcd,kubelet} \
        /var/log/{containers,pods}
    hostname "$1"
    sysctl -q -w net.ipv4.ip_forward=1

    cat > "$LAB/containerd.toml" <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$(kubeadm_images | grep pause)"
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
END
    cat > /etc/cni/net.d/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
    {"type": "bridge", "bridge": "pods", "isGateway": true, "hairpinMode": true,
     "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    containerd --config "$LAB/containerd.toml" > "$LAB/containerd.log" 2>&1 &
    within 30 ctr version
    ctr -n k8s.io images import "$NODE_IMAGES/images.tar" > /dev/null
    (  # as its systemd unit does
        until [ -e /var/lib/kubelet/kubeadm-flags.env ] && [ -e /var/lib/kubelet/config.yaml ]; do sleep 0.2; done
        # shellcheck disable=SC1091  # kubeadm writes it
        . /var/lib/kubelet/kubeadm-flags.env
        # shellcheck disable=SC2086  # several arguments
        exec kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --cgroup-driver=cgroupfs "${@:2}" \
            --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS
    ) > "$LAB/kubelet.log" 2>&1 &
}

import_image() {  # FILE NAME...: imports what `tests.e2e.containers.image` wrote, as rusd:latest and under each full name
    ctr -n k8s.io images import "$1" > /dev/null
    ctr -n k8s.io images tag --force docker.io/library/rusd:latest "${@:2}" > /dev/null
}

init_with_etcd() {  # runs `kubeadm init` with its default store, a stacked etcd
    # With one node, a lost leader election would only restart a component on a busy machine.
    cat > "$LAB/kubeadm.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
controlPlaneEndpoint: k8s.lab:6443
networking: {podSubnet: 10.244.0.0/16}
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
END
    kubeadm init --config "$LAB/kubeadm.yaml" > "$LAB/kubeadm.log" 2>&1
}

start_addons() {  # lets pods run on the node, and waits for cluster DNS and the default StorageClass, local-path
    kubectl taint nodes --all node-role.kubernetes.io/control-plane- > /dev/null
    # kube-proxy cannot resize the host's connection tracking table.
    kubectl -n kube-system get configmap kube-proxy -o yaml | sed 's/maxPerCore: null/maxPerCore: 0/' | kubectl replace -f - > /dev/null
    kubectl -n kube-system rollout restart daemonset/kube-proxy > /dev/null
    # conda-forge's CoreDNS is older than the options that kubeadm gives it.
    kubectl -n kube-system get configmap coredns -o yaml | sed '/disable/d; /loop/d' | kubectl replace -f - > /dev/null
    kubectl -n kube-system scale deployment/coredns --replicas=1 > /dev/null
    kubectl -n kube-system rollout restart deployment/coredns > /dev/null
    sed "s|/opt/local-path-provisioner|$LAB/volumes|" "$NODE_IMAGES/local-path-storage.yaml" | kubectl apply -f - > /dev/null
    kubectl annotate storageclass local-path storageclass.kubernetes.io/is-default-class=true > /dev/null
    kubectl -n kube-system rollout status deployment/coredns --timeout=240s
    kubectl -n local-path-storage rollout status deployment/local-path-provisioner --timeout=240s
    kubectl get pods -A
}
