# Shared by all scripts: paths, builds and their tools, and control of the nodes of scripts/cluster.
# shellcheck shell=bash

set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
# Tools are installed under the target directory, so `cargo clean` removes them.
tools=$target/tools
# Its development server is Temporal 1.31, the reference of the differential test.
# shellcheck disable=SC2034 # used by the scripts that source this file
temporal_cli=temporalio-cli=1.7.0
# The compiler of the distributed binaries. Other builds accept any version from the rust-version in Cargo.toml on.
release_rust=1.100.1
oldest_python=$(<"$root/.python-version")
# The Rust SDK's tests are a workspace of their own.
# shellcheck disable=SC2034 # used by the scripts that source this file
rust_sdk_manifest=$root/cluster-tests/sdk/rust/Cargo.toml
# Holds each node's data, log and pid file.
cluster_dir=${BRISTLECONE_CLUSTER_DIR:-$root/.cluster}
# Exists only if the cluster was created with `scripts/cluster up --secure`.
certs_dir=$cluster_dir/certs
first_port=${BRISTLECONE_FIRST_PORT:-7233}

say() { printf '%s\n' "$*" >&2; }
die() {
  say "$(basename "$0"): $*"
  exit 1
}
has() { command -v "$1" >/dev/null 2>&1; }

# Prints the checkout's files that match git's pathspecs, also those that have not been added yet.
list_files() {
  local file
  git -C "$root" ls-files -z --cached --others --exclude-standard -- "$@" |
    while IFS= read -r -d '' file; do [ ! -e "$root/$file" ] || printf '%s\n' "$file"; done
}

# ---------------------------------------------------------------- installing

# Installs Debian packages. Fails without apt-get or root.
install_packages() {
  if has apt-get && [ "$(id -u)" = 0 ]; then
    say "installing $*"
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 \
      install -y -qq --no-install-recommends "$@" >/dev/null
  else
    return 1
  fi
}

# Puts PROGRAM on the PATH, installing PACKAGE… from conda-forge if necessary. Fails without micromamba.
need_conda_program() {
  local program=$1 prefix=$tools/conda/$1
  has "$program" && return
  if [ ! -x "$prefix/bin/$program" ]; then
    has micromamba || return 1
    say "installing ${*:2}"
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "${@:2}" >/dev/null || return 1
  fi
  export PATH=$PATH:$prefix/bin
}

need_rust() {
  has cargo || die "cargo is missing: install a Rust toolchain (1.100 or newer) first"
  local minor
  minor=$(rustc --version | sed -E 's/^rustc 1\.([0-9]+).*/\1/')
  [ "$minor" -ge 100 ] || die "$(rustc --version) is too old: 1.100 or newer is needed"
}

# need_release_rust TARGET: selects the compiler of the distributed binaries, with its library for TARGET. Unless that
# is the present one, rustup installs it among the tools, and the user's own toolchains stay as they are.
need_release_rust() {
  if [[ $(rustc --version) = "rustc $release_rust "* && -d $(rustc --print target-libdir --target "$1") ]]; then
    return 0
  fi
  has rustup || return
  export RUSTUP_HOME=$tools/rustup RUSTUP_TOOLCHAIN=$release_rust
  compgen -G "$RUSTUP_HOME/toolchains/$release_rust-*/lib/rustlib/$1" >/dev/null ||
    rustup toolchain install "$release_rust" --profile minimal --no-self-update --target "$1" >&2 || return
  # Another installation of Rust may come before rustup's in the PATH.
  PATH=$(dirname "$(rustup which rustc)"):$PATH
}

# need_release_gcc CPU: installs a GCC for x86_64 or aarch64 that links against glibc 2.28.
need_release_gcc() {
  local version=16.2.0
  # The build for Arm is tested only as a cross-build, with this version.
  [ "$1" = x86_64 ] || version=15.2.0
  need_conda_program "$1-conda-linux-gnu-c++" "gxx_impl_linux-${1#x86_}=$version" "sysroot_linux-${1#x86_}=2.28"
}

need_qemu() { has qemu-aarch64 || install_packages qemu-user; }

need_cxx() {
  has c++ || has g++ || has clang++ || install_packages g++ || die "a C++ compiler is missing (needed to build RocksDB)"
  has make || install_packages make || die "make is missing (needed to build jemalloc)"
}

# bindgen needs libclang to parse RocksDB's headers. The Python wheel installs it without root, but lacks clang's
# built-in headers, so the C compiler's are used instead.
need_libclang() {
  [ -z "${LIBCLANG_PATH:-}" ] || return 0
  local wheel=$tools/libclang
  if [ ! -d "$wheel/clang/native" ]; then
    say "installing libclang"
    { need_virtualenv "$tools/python" /dev/null &&
      "$tools/python/bin/pip" install --quiet --disable-pip-version-check --target "$wheel" libclang==18.1.1; } ||
      die "cannot install libclang, which needs Python $oldest_python with venv; to use your own, set LIBCLANG_PATH"
  fi
  export LIBCLANG_PATH=$wheel/clang/native
  export BINDGEN_EXTRA_CLANG_ARGS=${BINDGEN_EXTRA_CLANG_ARGS:-"-I$(cc -print-file-name=include)"}
}

# Installs a Rust toolchain component, such as clippy, if it is missing.
need_component() {
  cargo "${1/rust/}" --version >/dev/null 2>&1 && return
  has rustup && rustup component add "$1" && return
  die "$1 is missing from the Rust toolchain"
}

# Prints the source directory of a cargo dependency.
source_of() { (cd "$root" && cargo xtask source-of "$1"); }

# The flags that the build script of librocksdb-sys uses on Linux.
rocksdb_flags=(-std=c++20 -O2 -fPIC -ffunction-sections -fdata-sections -w -include cstdint -DLZ4 -DZSTD -DNDEBUG
  -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
  -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
  -DROCKSDB_RANGESYNC_PRESENT)

# Succeeds if the user has set one of the variables by which the crate librocksdb-sys chooses its library.
has_own_rocksdb() { [[ ${ROCKSDB_COMPILE:-} || (${ROCKSDB_LIB_DIR:-} && $ROCKSDB_LIB_DIR != "$tools"/*) ]]; }

# need_rocksdb [release]: selects the RocksDB version that the crate bundles. If there is micromamba, a quick build gets
# conda-forge's shared library. Otherwise, or if ROCKSDB_STATIC is set, RocksDB is compiled.
need_rocksdb() {
  local version prefix
  if has_own_rocksdb; then return 0; fi
  version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/^version = ".*+\(.*\)"$/\1/p;}' "$root/Cargo.lock")
  prefix=$tools/conda/rocksdb-$version
  if [[ ${1:-} = release || ${ROCKSDB_STATIC:-} ]] || ! { [ -e "$prefix/installed" ] || has micromamba; }; then
    need_static_rocksdb
    return
  fi

  if [ ! -e "$prefix/installed" ]; then
    say "installing RocksDB $version"
    # The other variant would bring a second jemalloc.
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "rocksdb=$version=*default" >/dev/null ||
      die "micromamba cannot install RocksDB $version; try again, or set ROCKSDB_STATIC=1 to compile it"
    touch "$prefix/installed"
  fi
  # The library needs the newer libstdc++ beside it, so programs are linked with its directory as their rpath.
  export ROCKSDB_LIB_DIR=$prefix/lib BRISTLECONE_RPATH=$prefix/lib
}

# RocksDB has 340 C++ files, and most of their compile time goes to shared headers. A unity build in eight pieces takes
# a sixth of the time that the crate's own build does, and is shared by all cargo profiles.
need_static_rocksdb() {
  local source key out user_flags rocksdb_flags=("${rocksdb_flags[@]}")
  # Without these, RocksDB computes CRC32C in software. On Arm, it checks the CPU before it uses them.
  case $("${CXX:-c++}" -dumpmachine) in
    x86_64-*) rocksdb_flags+=(-msse4.2) ;;
    aarch64-*) rocksdb_flags+=(-march=armv8-a+crc+crypto) ;;
  esac
  read -ra user_flags <<<"${CXXFLAGS:-}"
  rocksdb_flags+=("${user_flags[@]}")
  source=$(source_of librocksdb-sys) || die "cargo cannot fetch the source of RocksDB"
  key=$({ "${CXX:-c++}" --version && echo "${rocksdb_flags[*]}"; } | cksum | cut -d ' ' -f 1)
  out=$tools/$(basename "$source")-$key
  if [ ! -e "$out/librocksdb.a" ]; then
    say "compiling RocksDB, once (4 to 10 minutes on two cores)"
    compile_rocksdb "$source" "$out" ||
      die "cannot compile RocksDB; with ROCKSDB_COMPILE=1, cargo compiles it file by file, which takes much longer"
  fi
  unset BRISTLECONE_RPATH
  export ROCKSDB_LIB_DIR=$out ROCKSDB_STATIC=1
}

compile_rocksdb() {
  local source=$1 out=$2 piece
  rm -rf "$out" && mkdir -p "$out/pieces"
  sed -n 's|^ *\([a-z].*\.cc\) *$|#include "rocksdb/\1"|p' "$source/rocksdb_lib_sources.txt" |
    grep -v util/build_version.cc >"$out/pieces/all"
  echo '#include "build_version.cc"' >>"$out/pieces/all"
  split -n l/8 -a 1 --numeric-suffixes=1 --additional-suffix=.cc "$out/pieces/all" "$out/pieces/"
  # shellcheck disable=SC2016 # expanded by the inner shell
  for piece in "$out"/pieces/*.cc; do printf '%s\0' "$piece"; done |
    xargs -0 -P "$(nproc)" -I '{}' sh -c 'echo "   Compiling RocksDB, piece $(basename "$0" .cc) of 8" >&2 && "$@"' '{}' \
      "${CXX:-c++}" "${rocksdb_flags[@]}" -I "$source" -I "$source/rocksdb" -I "$source/rocksdb/include" \
      -I "$(source_of lz4-sys)/liblz4/lib" -I "$(source_of zstd-sys)/zstd/lib" -c '{}' -o '{}.o' &&
    "${AR:-ar}" crs "$out/pieces/lib.a" "$out"/pieces/*.o && mv "$out/pieces/lib.a" "$out/librocksdb.a" &&
    rm -rf "$out/pieces"
}

# Installs everything that a build needs. With the argument `release`, RocksDB is compiled from its source and linked
# statically, so that the binary can be copied to other machines.
need_build_tools() {
  need_rust
  need_cxx
  # On macOS, cargo finds Xcode's libclang, and compiles RocksDB itself.
  if [ "$(uname)" = Linux ]; then
    need_libclang
    need_rocksdb "$@"
  fi
  # Otherwise jemalloc's makefile generates debug information, which cargo strips.
  export EXTRA_CFLAGS=${EXTRA_CFLAGS:--g0}
  if [ "${RUSTC_WRAPPER:-}" != "$root/scripts/rustc-wrapper" ]; then
    export BRISTLECONE_RUSTC_WRAPPER=${RUSTC_WRAPPER:-} RUSTC_WRAPPER=$root/scripts/rustc-wrapper
  fi
}

# Succeeds if the given interpreter runs, and is new enough.
is_supported_python() { "$1" -c "import sys; sys.exit(sys.version_info < (${oldest_python/./, }))" 2>/dev/null; }

# Prints the name of an interpreter that is new enough. A system whose python3 is older may have one beside it.
find_python() {
  local python
  for python in python3 "python$oldest_python"; do
    is_supported_python "$python" && echo "$python" && return
  done
  say "Python $oldest_python or newer is needed, as python3 or python$oldest_python"
  return 1
}

# need_virtualenv DIR REQUIREMENTS: adds these requirements to a virtualenv. Creates the virtualenv if there is none,
# and replaces one whose Python is too old or has been uninstalled.
need_virtualenv() {
  local venv=$1 requirements=$2 python installed
  if [ ! -x "$venv/bin/pip" ] || ! is_supported_python "$venv/bin/python"; then
    { python=$(find_python) && "$python" -m venv --clear "$venv"; } || return
  fi
  installed=$venv/installed-$(cksum <"$requirements" | cut -d ' ' -f 1)
  [ ! -e "$installed" ] || return 0
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile -r "$requirements" && touch "$installed"
}

# Installs the Python SDK and pytest in a virtualenv, and exports its interpreter as BRISTLECONE_PYTHON.
need_python_sdk() {
  need_virtualenv "$tools/python" "$root/cluster-tests/harness/requirements.txt" || return
  # The SDK's sandbox re-imports modules for every workflow. Caching their bytecode halves the test time.
  unset PYTHONDONTWRITEBYTECODE
  export PYTHONPYCACHEPREFIX=$tools/pycache BRISTLECONE_PYTHON=$tools/python/bin/python
}

# Builds the programs in cluster-tests/sdk/go and docs/examples/go, and exports their directory as
# BRISTLECONE_GO_PROGRAMS.
need_go_sdk() {
  has go || return
  export BRISTLECONE_GO_PROGRAMS=$tools/go
  local source=$root/cluster-tests/sdk/go main
  for main in "$source"/*/main.go "$source/bench/temporal/main.go" "$root/docs/examples/go/main.go"; do
    build_go_program "${main%/*}" || return
  done
}

build_go_program() { go build -C "$1" -buildvcs=false -ldflags='-s -w' -o "$tools/go/"; }

# Installs what scripts/deploy/release needs to write the given parts. Fails if a tool is not available.
need_release_tools() {
  local part
  for part in "$@"; do
    case $part in
      wheel) need_virtualenv "$tools/hatchling" "$root/scripts/deploy/python/requirements.txt" ;;
      npm) has npm ;;
      deb) has dpkg-deb ;;
      image) has buildah || install_packages buildah ca-certificates ;;
      chart) need_conda_program helm kubernetes-helm=4.2.0 ;;
      sbom) need_conda_program syft syft=1.44.0 ;;
      notices) need_license_bundler && (cd "$root" && cargo fetch --quiet --locked) ;;
    esac || return 1
  done
}

need_license_bundler() {
  local version=5.0.0
  local prefix=$tools/cargo-bundle-licenses-$version
  export PATH=$prefix/bin:$PATH
  [ -x "$prefix/bin/cargo-bundle-licenses" ] ||
    cargo install --quiet --locked --debug --root "$prefix" "cargo-bundle-licenses@$version"
}

# ---------------------------------------------------------------- building

# The test runner reads these two variables too.
# Cargo's arguments for the quick build. Selecting single packages would change the features of their dependencies, and
# compile those again.
export QUICK_BUILD_ARGUMENTS='--workspace --no-default-features'
# Cargo's argument for the features that the test programs of the second and third tiers require.
export LATER_TIERS_FEATURES='--features=bristlecone-cluster-tests/processes,bristlecone-suites/suites'
read -ra quick_build <<<"$QUICK_BUILD_ARGUMENTS"

# build_server quick|release: builds the server, and sets $bristlecone to its path. BRISTLECONE_BIN selects an
# existing binary instead.
build_server() {
  bristlecone=${BRISTLECONE_BIN:-$(server_path "$1")}
  [ -n "${BRISTLECONE_BIN:-}" ] || ("build_$1" --bin bristlecone)
}

server_path() { if [ "$1" = quick ]; then echo "$target/debug/bristlecone"; else echo "$target/$1/bristlecone"; fi; }

# The next two functions take cargo's arguments that select targets.
build_quick() {
  need_build_tools
  [ -x "$(server_path quick)" ] || say "making the quick build (5 to 15 minutes on two cores, the first time)"
  (cd "$root" && cargo build "${quick_build[@]}" "$@")
}

build_release() {
  need_build_tools release
  [ -x "$(server_path release)" ] || say "making the release build (about 20 minutes on two cores, the first time)"
  # Only this package: with --workspace, the simulation's features would be enabled in the server.
  (cd "$root" && cargo build --release --package bristlecone "$@")
}

# ---------------------------------------------------------------- nodes

api_port() { echo $((first_port + 100 * ($1 - 1))); }
api_address() { echo "127.0.0.1:$(api_port "$1")"; }
internal_address() { echo "127.0.0.1:$(($(api_port "$1") + 1))"; }
http_port() { echo $(($(api_port "$1") + 10)); }
# As in Temporal, the console is 1000 above the API. With BRISTLECONE_FIRST_PORT it stays among its node's hundred
# ports instead, where it cannot take a port of another cluster.
ui_port() { echo $(($(api_port "$1") + (first_port == 7233 ? 1000 : 20))); }
ui_url() { echo "http$(is_secure && echo s)://127.0.0.1:$(ui_port "$1")"; }
node_dir() { echo "$cluster_dir/n$1"; }

# Prints the number of each node that has a directory.
nodes() {
  local dir
  for dir in "$cluster_dir"/n*/; do
    if [ -d "$dir" ]; then basename "$dir" | tr -d n; fi
  done | sort -n
}

# Prints all API addresses, separated by commas.
addresses() {
  local n list=''
  for n in $(nodes); do list=${list:+$list,}$(api_address "$n"); done
  echo "$list"
}

is_secure() { [ -f "$certs_dir/join-token" ]; }

# Prints the shell commands that point our CLI, the Temporal CLI and the SDKs at the cluster. The admin key stays in
# its file, so the output holds no secret.
client_exports() {
  local certs
  echo "export TEMPORAL_ADDRESS=$(api_address 1)"
  if is_secure; then
    certs=$(printf %q "$(cd "$certs_dir" && pwd)")
    echo "export TEMPORAL_TLS=true"
    echo "export TEMPORAL_TLS_SERVER_CA_CERT_PATH=$certs/ca.crt"
    echo "export TEMPORAL_API_KEY=\"\$(cat $certs/admin-key)\""
  else
    echo "export TEMPORAL_TLS=false"
  fi
}

node_pid() { cat "$(node_dir "$1")/pid" 2>/dev/null || echo 0; }

# Succeeds unless the Linux process PID has exited. A zombie (state Z) may still have other threads, which hold its
# ports and locks.
has_live_thread() { grep -qs $'^State:\t[^Z]' "/proc/$1"/task/*/status; }

# Prints when process PID started, and fails if it has exited. Process ids are reused, but not with the same start.
start_of_process() {
  local stat fields
  # Minimal Linux systems have no ps.
  if [ -d /proc/self ]; then
    has_live_thread "$1" && stat=$(cat "/proc/$1/stat" 2>/dev/null) || return 1
    # The program's name may contain spaces. The twentieth field after it counts the clock ticks since the boot.
    read -ra fields <<<"${stat##*) }"
    echo "$(</proc/sys/kernel/random/boot_id) ${fields[19]}"
  else
    ps -o stat= -p "$1" | grep -q '^[^Z]' && LC_ALL=C TZ=UTC ps -o lstart= -p "$1"
  fi
}

is_running() {
  local start
  start=$(start_of_process "$(node_pid "$1")") && [ "$start" = "$(cat "$(node_dir "$1")/started" 2>/dev/null)" ]
}

require_node() {
  [[ ${1:-} =~ ^[1-9]$ ]] || die "expected a node number from 1 to 9"
  [ -d "$(node_dir "$1")" ] || die "there is no node $1"
}

# Exits if node N is not running and another process has one of its ports. That process would be taken for the node.
require_free_ports() {
  local port
  is_running "$1" && return
  for port in "$(api_port "$1")" $(($(api_port "$1") + 1)) "$(http_port "$1")" "$(ui_port "$1")"; do
    ! accepts_connections "$port" || die "node $1 needs port $port, which is in use, perhaps by 'bristlecone" \
      "start-dev'. Stop that process, or set BRISTLECONE_FIRST_PORT to use other ports"
  done
}

# Starts node N in the background. All nodes get the same flags: the first three create the cluster together, later
# ones join it, and a node that already has data restarts as the same member.
start_node() {
  local n=$1 dir seeds='' other secure=()
  dir=$(node_dir "$n")
  is_running "$n" && return
  require_free_ports "$n"
  for other in $(nodes); do seeds=${seeds:+$seeds,}$(internal_address "$other"); done
  if is_secure; then
    secure=(--tls-dir "$certs_dir" --auth-config "$certs_dir/auth.toml" --admin-key-file "$certs_dir/admin-key"
      --join-token-file "$certs_dir/join-token")
  fi
  mkdir -p "$dir"
  # Use a separate process group, so that Ctrl-C reaches only this script, which then stops the nodes gracefully.
  set -m
  # The node would report this script's variables as misspelled settings.
  env -u BRISTLECONE_BIN -u BRISTLECONE_CLUSTER_DIR -u BRISTLECONE_FIRST_PORT \
    nohup "$bristlecone" start --data-dir "$dir/data" --node-name "n$n" --listen "$(api_address "$n")" \
    --internal-listen "$(internal_address "$n")" --http-port "$(http_port "$n")" --ui-port "$(ui_port "$n")" \
    --bootstrap-expect 3 --join "$seeds" ${secure[@]+"${secure[@]}"} >>"$dir/log" 2>&1 </dev/null &
  echo $! >"$dir/pid"
  set +m
  # This fails if the node has already exited, which the caller notices when it waits for the node.
  start_of_process $! >"$dir/started" || true
}

# Sends SIGKILL to node N and waits for it to exit.
kill_node() {
  is_running "$1" || return 0
  kill -9 "$(node_pid "$1")"
  while is_running "$1"; do sleep 0.05; done
}

# Stops the given nodes gracefully and waits for them to exit. Kills them after 30 s.
stop_nodes() {
  local n tries=0
  for n in "$@"; do
    if is_running "$n"; then kill "$(node_pid "$n")"; fi
  done
  for n in "$@"; do
    while is_running "$n"; do
      tries=$((tries + 1))
      if [ $tries -ge 300 ]; then
        say "node $n did not stop in time; killing it"
        kill_node "$n"
      fi
      sleep 0.1
    done
    rm -f "$(node_dir "$n")"/{pid,started}
  done
}

# Succeeds if node N is a ready member of the cluster.
is_member() {
  is_running "$1" || return 1
  "$bristlecone" cluster members --address "$(addresses)" 2>/dev/null | grep -F " $(api_address "$1") " | grep -q ' ready '
}

# Waits until the given nodes are ready members.
wait_members() {
  local n
  # A node cannot become ready without the others, so the exit of any of them ends the wait.
  for n in "$@"; do wait_until "$*" is_member "$n"; done
}

# Waits until the given nodes are ready members and the cluster is healthy.
wait_healthy() {
  wait_members "$@"
  wait_until "$*" healthy
}

healthy() { "$bristlecone" cluster health --allow-too-few-nodes --address "$(addresses)" >/dev/null 2>&1; }

# Succeeds if the API port of node N accepts connections. The node may not be ready yet.
is_listening() { accepts_connections "$(api_port "$1")"; }

accepts_connections() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# wait_until "N…" COMMAND…: retries COMMAND until it succeeds. Exits if one of the nodes dies or about a minute passes.
wait_until() {
  local needed=$1 n tries=0
  shift
  until "$@"; do
    for n in $needed; do
      is_running "$n" || { tail -n 5 "$(node_dir "$n")/log" >&2 && die "node $n exited; see $(node_dir "$n")/log"; }
    done
    tries=$((tries + 1))
    if [ $tries -ge 300 ]; then
      "$bristlecone" cluster health --address "$(addresses)" >&2 || true
      die "timed out waiting for '$*'; the logs are in $cluster_dir"
    fi
    sleep 0.2
  done
}
