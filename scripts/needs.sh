# One function for each word that a test can list in `needs(…)`; see cluster-tests/tier. It installs what is missing,
# and fails if this machine cannot meet the need. Callers test its status, so `set -e` does not apply in it.
# shellcheck shell=bash source-path=SCRIPTDIR

. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# The newer release of Temporal, with which the long tier compares too.
temporal_server=v1.32.1
# The oldest and the newest of the older releases from which a namespace can move.
older_temporal_servers=(v1.22.7 v1.30.4)
unlinted=$root/.config/unlinted.txt

# measured NAME COMMAND…: runs the command, and appends its cost to $BRISTLECONE_COSTS for the summary of a test run.
measured() {
  local TIMEFORMAT=$'%U\t%S\t%R\t'$1
  { time "${@:2}" 2>&3 3>&-; } 3>&2 2>>"${BRISTLECONE_COSTS:-/dev/null}"
}

# need_program PROGRAM [PACKAGE…]: installs the Debian packages, by default that of the same name, if it is missing.
need_program() {
  local program=$1
  [ $# = 1 ] || shift
  has "$program" || install_packages "$@"
}

# need_npm_project SOURCE NAME [COMMAND…]: installs a copy of the project as $tools/NAME, and runs COMMAND there.
need_npm_project() {
  local source=$root/$1 work=$tools/$2 version install=install
  has npm || return
  version=$(find "$source" -name node_modules -prune -o -type f -exec cat {} + | cksum)
  [ "$(cat "$work/installed" 2>/dev/null)" != "$version" ] || return 0
  say "installing $1"
  [ ! -e "$source/package-lock.json" ] || install=ci
  mkdir -p "$work" && cp -r "$source/." "$work" &&
    (cd "$work" && npm "$install" --silent --no-audit --no-fund --ignore-scripts && "${@:3}") &&
    echo "$version" >"$work/installed"
}

# ---------------------------------------------------------------- the kernel and permissions

need_network_namespaces() { has unshare && need_program ip iproute2 && unshare --net --mount true 2>/dev/null; }

need_root() {
  [ "$(id -u)" = 0 ] && need_program mkfs.ext4 e2fsprogs && has nsenter &&
    has fsfreeze && need_network_namespaces && losetup --find >/dev/null
}

# Succeeds if cluster-tests/src/limits.rs can create its control groups, of either version.
need_cgroups() {
  local mount=/sys/fs/cgroup probe=bristlecone-probe-$$ file group status
  local files="cpu/$probe/cpu.cfs_quota_us blkio/$probe/blkio.throttle.write_bps_device memory/$probe/memory.swappiness"
  if [ -e $mount/cgroup.controllers ]; then
    # This fails in a container that has processes in its topmost group.
    echo '+cpu +io +memory' 2>/dev/null >$mount/cgroup.subtree_control || return
    files="$probe/cpu.max $probe/io.max $probe/memory.swap.max"
  fi
  for file in $files; do
    group=$mount/${file%/*}
    mkdir "$group" 2>/dev/null || return
    [ -e "$mount/$file" ] && status=0 || status=1
    rmdir "$group" && [ $status = 0 ] || return
  done
}

need_file_permissions() {
  local dropped=-dac_override,-dac_read_search
  [ "$(id -u)" != 0 ] || setpriv --bounding-set "$dropped" --inh-caps "$dropped" true
}

need_ipv6() { grep -qs ' lo$' /proc/net/if_inet6; }
need_tc() { need_root && unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 64kb latency 300ms; }
need_tun() { need_root && unshare --net ip tuntap add dev probe mode tun; }

# ---------------------------------------------------------------- programs

need_nextest() {
  export PATH=$PATH:$tools/nextest/bin
  need_conda_program cargo-nextest cargo-nextest=0.9 ||
    cargo install --locked --debug --root "$tools/nextest" cargo-nextest
}

need_haproxy() { need_program haproxy; }
need_nginx() { need_program nginx nginx-light; }
need_openssl() { need_program openssl; }
need_python3() { is_supported_python python3; }
need_spin() { need_program spin && need_program gcc; }
need_strace() { need_program strace && strace -o /dev/null true; }
need_prometheus() { need_program promtool prometheus && has prometheus; }
need_temporal_cli() { need_conda_program temporal "$temporal_cli"; }
need_helm() { need_release_tools chart; }
need_minio() { need_conda_program minio minio-server=2025.01.20.14.49.07; }
# A test relies on the faulty conditional writes of this version. Version 4.18 stalls under concurrent writes.
need_seaweedfs() { need_conda_program weed seaweedfs=4.09; }
need_azurite() { need_npm_project cluster-tests/azurite azurite && export PATH=$PATH:$tools/azurite/node_modules/.bin; }
need_oidc_provider() { need_npm_project cluster-tests/sdk/oidc oidc; }

# The headless shell runs the tests twice as fast as the whole browser, but not every distribution has it.
need_chromium() {
  need_program chromium-headless-shell chromium-headless-shell fonts-liberation || has chromium-browser ||
    need_program chromium
}

need_cargo_deny() { need_conda_program cargo-deny cargo-deny=0.19; }

need_linters() {
  has go && need_program shellcheck && need_cargo_deny &&
    need_conda_program actionlint actionlint && need_conda_program mdbook mdbook=0.5 &&
    need_python_packages && need_virtualenv "$tools/python" "$root/.config/linters/requirements.txt" &&
    need_npm_project .config/linters linters || return

  # The test has no network, so this fetches what go vet needs. If a package is broken, go vet says so.
  local go_packages package
  select_go_packages
  for package in "${go_packages[@]}"; do go list -C "$package" -deps -test . >/dev/null || true; done
}

# Sets $files to those that match git's pathspecs, and are not exempt from linting. Fails if there are none.
select_linted() {
  local names
  names=$(list_files "$@") || exit
  mapfile -t files < <(printf %s "$names" | grep -vxFf "$unlinted")
  [ ${#files[@]} != 0 ]
}

# Sets $go_packages to the directories that have a Go file to vet. Go finds the module of each.
select_go_packages() {
  local files
  go_packages=()
  select_linted '*.go' || return 0
  mapfile -t go_packages < <(dirname "${files[@]/#/"$root/"}" | sort -u)
}

# ---------------------------------------------------------------- SDKs
# need_python_sdk and need_go_sdk are in lib.sh, because releases and benchmarks use them too.

need_python_packages() {
  need_python_sdk && need_virtualenv "$tools/python" "$root/cluster-tests/harness/requirements-ci.txt"
}

# Builds cluster-tests/sdk/go-oldest beside the other Go programs.
need_oldest_go_sdk() {
  has go && go build -C "$root/cluster-tests/sdk/go-oldest" -buildvcs=false -ldflags='-s -w' -o "$tools/go/"
}

need_typescript_sdk() { need_npm_project docs/examples/typescript typescript npx tsc; }

# The test has no network, so this also fetches the plugin that runs the example.
need_java_sdk() {
  has mvn && mkdir -p "$tools/java" && cp -rp "$root/docs/examples/java/." "$tools/java" &&
    mvn --quiet --batch-mode --file "$tools/java/pom.xml" compile exec:java -Dexec.skip
}

need_rust_sdk() { cargo test --locked --no-run --manifest-path "$rust_sdk_manifest" --target-dir "$tools/rust-sdk"; }

# ---------------------------------------------------------------- other versions

# The packaging tests need a release build, also in their short form.
need_release_build() {
  export BRISTLECONE_RELEASE_BIN=${BRISTLECONE_RELEASE_BIN:-$(server_path release)}
  [ "$BRISTLECONE_RELEASE_BIN" != "$(server_path release)" ] || (build_release --bin bristlecone)
}

# Makes a quick build of the commit in cluster-tests/upgrades/baseline.txt, once, and exports its path as
# BRISTLECONE_BASELINE_BIN. Set that variable to upgrade from another binary. A baseline that cannot be built is no
# reason to skip the test, so this succeeds anyway, and the test fails.
need_baseline() {
  local commit dir
  [ -z "${BRISTLECONE_BASELINE_BIN:-}" ] || return 0
  commit=$(<"$root/cluster-tests/upgrades/baseline.txt")
  dir=$tools/baseline-$commit
  export BRISTLECONE_BASELINE_BIN=$dir/bristlecone
  [ ! -x "$dir/bristlecone" ] || return 0
  if ! git -C "$root" cat-file -e "$commit^{commit}" 2>/dev/null; then
    say "cannot build the baseline: this checkout does not have commit $commit. In a shallow clone, run" \
      "'git fetch --unshallow'. Or set BRISTLECONE_BASELINE_BIN to a binary of that commit"
    return 0
  fi
  say "building the baseline, commit $commit (up to nine minutes on two cores)"
  if build_commit "$commit" "$dir/build"; then
    mv "$dir/build/target/debug/bristlecone" "$dir"
  else
    say "cannot build the baseline: its build has failed"
  fi
  rm -rf "$dir/build"
}

# build_commit COMMIT DIR: makes a quick build in DIR/target, with the commit's own scripts and this checkout's tools.
build_commit() (
  local commit=$1 dir=$2
  rm -rf "$dir" && mkdir -p "$dir/target/debug" && git -C "$root" archive "$commit" | tar -x -C "$dir" || exit
  # Cargo would take our crates of one commit for those of the other, so the builds share no directory. It tells
  # dependencies apart by their versions, so a copy of those saves time. If the copy fails, they are compiled again.
  (cd "$target/debug" && tar -c --format=posix --exclude='*bristlecone*' build) | tar -x -C "$dir/target/debug"
  # The commit has a wrapper of its own, which would call ours as if it were the user's.
  if [ "${RUSTC_WRAPPER:-}" = "$root/scripts/rustc-wrapper" ]; then RUSTC_WRAPPER=${BRISTLECONE_RUSTC_WRAPPER:-}; fi
  # shellcheck disable=SC2016 # expanded by the inner shell
  CARGO_TARGET_DIR=$dir/target BRISTLECONE_COMMIT=${commit:0:12} \
    bash -c '. "$0/scripts/lib.sh" && tools=$1 && build_quick --locked --bin bristlecone' "$dir" "$tools"
)

# Builds the server of Temporal's newer release and its schema tool, once, and exports the server's path as
# BRISTLECONE_NEWER_TEMPORAL.
need_newer_temporal() {
  local dir=$tools/temporal-$temporal_server
  export BRISTLECONE_NEWER_TEMPORAL=$dir/server
  [ ! -x "$dir/server" ] || [ ! -x "$dir/sql" ] || return 0
  has go && say "building Temporal $temporal_server (about six minutes on two cores)" &&
    CGO_ENABLED=0 GOBIN=$dir go install go.temporal.io/server/cmd/{server,tools/sql}"@$temporal_server"
}

# Builds the servers of Temporal's older releases, once, and exports their paths, separated by colons, as
# BRISTLECONE_OLDER_TEMPORAL. Set that variable to test other releases.
need_older_temporal() {
  local version dir paths=
  [ -z "${BRISTLECONE_OLDER_TEMPORAL:-}" ] || return 0
  for version in "${older_temporal_servers[@]}"; do
    dir=$tools/temporal-$version
    paths+=:$dir/server
    [ ! -x "$dir/server" ] || continue
    has go || return
    say "building Temporal $version (about six minutes on two cores)"
    CGO_ENABLED=0 GOBIN=$dir go install "go.temporal.io/server/cmd/server@$version" || return
  done
  export BRISTLECONE_OLDER_TEMPORAL=${paths#:}
}

need_postgres() { need_conda_program postgres postgresql; }

# Builds the server of Temporal's Web UI in the chart's version, and exports its directory as BRISTLECONE_WEB_UI.
need_web_ui() {
  local module=github.com/temporalio/ui-server/v2 version
  version=v$(sed -n 's/^    tag: //p' "$root/scripts/deploy/helm/bristlecone/values.yaml")
  export BRISTLECONE_WEB_UI=$tools/web-ui-$version
  [ ! -e "$BRISTLECONE_WEB_UI/config/docker.yaml" ] || return 0
  has go && say "building the Web UI" &&
    CGO_ENABLED=0 GOBIN=$BRISTLECONE_WEB_UI go install "$module/cmd/server@$version" &&
    install -D -m 644 -t "$BRISTLECONE_WEB_UI/config" "$(go env GOMODCACHE)/$module@$version/config/docker.yaml"
}

# ---------------------------------------------------------------- deployment

need_kubernetes_api() {
  need_conda_program etcd etcd && need_conda_program kube-apiserver kubernetes-server=1.34 &&
    need_conda_program kubectl kubernetes-client && need_openssl
}

need_kubelet() {
  need_kubernetes_api && need_conda_program coredns coredns && need_program containerd containerd runc &&
    { { has nft && [ -d /usr/lib/cni ]; } || install_packages nftables containernetworking-plugins; }
}

# QEMU 9 and later cannot change the page size.
need_arm_toolchain() {
  need_release_tools notices && need_release_gcc aarch64 && need_qemu &&
    [[ $(qemu-aarch64 --version) = *' version '[0-8].* ]] &&
    (need_release_rust aarch64-unknown-linux-gnu) &&
    { [ -e /usr/aarch64-linux-gnu/lib/libc.so.6 ] || install_packages libc6-arm64-cross; }
}

# Downloads RustSec's database. Without a network, set BRISTLECONE_ADVISORY_DB to a clone of it.
need_advisory_database() {
  need_cargo_deny || return
  [ -z "${BRISTLECONE_ADVISORY_DB:-}" ] || return 0
  export BRISTLECONE_ADVISORY_DB=$tools/advisory-db
  rm -rf "$BRISTLECONE_ADVISORY_DB"
  GIT_TERMINAL_PROMPT=0 timeout 120 \
    git clone --quiet --depth 1 https://github.com/RustSec/advisory-db "$BRISTLECONE_ADVISORY_DB"
}

need_packaging_tools() {
  need_release_tools wheel deb image chart sbom notices && need_conda_program docker-compose docker-compose &&
    need_program systemd-analyze systemd
}

# need_debian_files NAME VARIANT PACKAGE…: creates a root file system of Debian as $tools/NAME, once.
need_debian_files() {
  local dir=$tools/$1
  [ ! -d "$dir" ] || return 0
  need_program mmdebstrap || return
  say "creating $1"
  rm -rf "$dir.new"
  # In a mount namespace, so that an interruption leaves nothing mounted.
  unshare --mount mmdebstrap --quiet --mode=root --variant="$2" --include="${*:3}" trixie "$dir.new" &&
    mv "$dir.new" "$dir"
}

# Creates a Debian with a kernel, systemd and Podman, and exports its directory as BRISTLECONE_DEBIAN_MACHINE.
need_debian_machine() {
  export BRISTLECONE_DEBIAN_MACHINE=$tools/debian-machine
  [ "$(uname -m)" = x86_64 ] && need_debian_files debian-machine minbase ca-certificates sudo procps iproute2 \
    linux-image-cloud-amd64 tiny-initramfs kmod systemd-sysv udev dbus openssh-server \
    podman crun netavark aardvark-dns nftables catatonit docker-cli docker-compose
}

# Also creates a stand-in for Debian's slim image, and exports its directory as BRISTLECONE_DEBIAN_BASE.
need_podman() {
  export BRISTLECONE_DEBIAN_BASE=$tools/debian-base
  need_debian_machine && need_debian_files debian-base essential ca-certificates && need_release_tools image notices
}

need_virtual_machines() {
  need_debian_machine && need_tun && need_program qemu-system-x86_64 qemu-system-x86 &&
    need_program ssh openssh-client && need_release_tools deb notices
}

# Creates a minimal Debian with Python and no compiler, and exports its directory as BRISTLECONE_DEBIAN_ROOT. Its
# /wheels has the Python SDK, because the tests have no network.
need_debian_root() {
  export BRISTLECONE_DEBIAN_ROOT=$tools/debian
  local dir=$BRISTLECONE_DEBIAN_ROOT
  [ ! -d "$dir" ] || return 0
  need_python_sdk && need_program debootstrap || return
  say "creating a Debian root"
  rm -rf "$dir.new"
  # In a mount namespace, so that an interruption leaves nothing mounted.
  unshare --mount debootstrap --variant=minbase --include=ca-certificates,python3-venv trixie "$dir.new" >/dev/null &&
    rm "$dir.new"/var/cache/apt/archives/*.deb &&
    "$BRISTLECONE_PYTHON" -m pip download --quiet --disable-pip-version-check --dest "$dir.new/wheels" \
      --only-binary :all: --python-version "$(chroot "$dir.new" py3versions --default --version)" \
      "$(grep ^temporalio "$root/cluster-tests/harness/requirements.txt")" &&
    mv "$dir.new" "$dir"
}
