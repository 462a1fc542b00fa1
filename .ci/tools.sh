# Installs the programs that the checks need, unless they are on the PATH. Sourced by `run` and `release`.

# The system's own Python is built with optimization, and takes a third less time than one that is not.
if [ -z "${ENGINE_PYTHON:-}" ] && /usr/bin/python3.11 -c 'import ensurepip, venv' 2>/dev/null; then
  export ENGINE_PYTHON=/usr/bin/python3.11
fi

# The checks must not skip the tests that need torch, even if the package index has no CPU build.
export ANY_TORCH=1

add_tools_to_path() { PATH="$PATH:$PWD/build/prometheus/usr/bin:$PWD/build/seaweedfs/bin:$PWD/build/minio/bin:$PWD/build/garage/bin:$PWD/build/kube/bin:$PWD/build/redis/bin"; }

has() { command -v "$1" >/dev/null; }

install_debian_tools() {
  local packages=()
  has java || packages+=(default-jre-headless)
  has chromium || packages+=(chromium)
  has firefox-esr || packages+=(firefox-esr)
  has ip || packages+=(iproute2)
  has nft || packages+=(nftables)
  has etcd || packages+=(etcd-server)
  has etcdctl || packages+=(etcd-client)
  if [ ${#packages[@]} -eq 0 ] && has promtool; then return; fi
  apt-get update -qq
  apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null
  if ! has promtool; then
    # Only unpack the package, because installing it would start a server.
    mkdir -p build/prometheus
    (cd build/prometheus && apt-get download -qq prometheus && dpkg -x prometheus_*.deb .)
  fi
}

install_conda_tools() {
  local create=(micromamba create -q -y --override-channels -c conda-forge)
  has weed || "${create[@]}" -p "$PWD/build/seaweedfs" seaweedfs=4.18
  has minio || "${create[@]}" -p "$PWD/build/minio" minio-server=2025.01.20.14.49.07
  has garage || "${create[@]}" -p "$PWD/build/garage" garage=2.2.0
  has redis-server || "${create[@]}" -p "$PWD/build/redis" redis-server=8.8.0
  has kube-apiserver || "${create[@]}" -p "$PWD/build/kube" kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0
}

install_tlc() { PYTHONPATH=specs/bind "${VENV:-.venv}/bin/python" -c 'import tlc; tlc.find_tlc_jar(install=True)'; }
