# Installs old and new versions of each client library, with its driver `survive`, for
# tests/faults/client-versions. Source this file after common.sh; do not execute it.
# shellcheck shell=bash disable=SC2034,SC2154 # It shares variables with common.sh and the test.

# Prints the version that follows PREFIX in a file under tests/: pinned_version FILE PREFIX
pinned_version() { sed -n "s|.*$2\([0-9][0-9.]*\).*|\1|p" "$root/tests/$1"; }

# The last version of each library is the one that the other tests use. A wheel of confluent-kafka
# contains the same minor version of librdkafka, except 2.7 and 2.9, which contain 2.6.1 and 2.8.0.
client_versions=(
  confluent-kafka-python@{2.0.2,2.1.1,2.2.0,2.3.0,2.4.0,2.5.3,2.6.1,2.8.2}
  confluent-kafka-python@{2.10.1,2.11.1,2.12.2,2.13.2,2.14.2,2.15.1}
  "confluent-kafka-python@$(pinned_version clients/confluent-kafka-python/requirements.txt ==)"
  java@{2.8.2,3.4.1,3.9.1}
  "java@$(pinned_version lib/common.sh kafka-clients:)"
  kafka-python@2.0.2
  "kafka-python@$(pinned_version clients/kafka-python/requirements.txt ==)"
  aiokafka@0.10.0
  "aiokafka@$(pinned_version clients/aiokafka/requirements.txt ==)"
  franz-go@1.16.1
  "franz-go@$(pinned_version go.mod 'franz-go v')"
  sarama@1.43.3
  "sarama@$(pinned_version go.mod 'sarama v')"
  kafkajs@1.16.0
  "kafkajs@$(pinned_version clients/kafkajs/package.json '"kafkajs": "')"
  platformatic@1.11.0
  "platformatic@$(pinned_version clients/platformatic/package.json '/kafka": "')"
  rskafka@0.5.0
  "rskafka@$(pinned_version clients/rskafka/Cargo.toml 'rskafka = { version = "')"
)

# Installs a library and builds its driver in target/clients/LIBRARY@VERSION.
# Usage: install_client_version LIBRARY@VERSION
install_client_version() {
  local library=${1%@*} version=${1#*@}
  local source_dir=$root/tests/clients/$library install_dir=$build/$1
  case $library in
    confluent-kafka-python) venv "$1" --only-binary :all: "confluent-kafka==$version" ;;
    kafka-python | aiokafka) venv "$1" "$library==$version" ;;
    java)
      maven "$1" "org.apache.kafka:kafka-clients:$version" org.slf4j:slf4j-simple:1.7.36
      javac -d "$install_dir" -cp "$install_dir/lib/*" "$source_dir/Survive.java"
      ;;
    franz-go) build_go_driver "$source_dir" "$install_dir" "github.com/twmb/franz-go/pkg/kgo@v$version" ;;
    sarama) build_go_driver "$source_dir" "$install_dir" "github.com/IBM/sarama@v$version" ;;
    kafkajs) install_node_driver "$source_dir" "$install_dir" "kafkajs@$version" ;;
    platformatic) install_node_driver "$source_dir" "$install_dir" "@platformatic/kafka@$version" ;;
    rskafka) build_rskafka_driver "$source_dir" "$install_dir" "$version" ;;
    *) echo "unknown library: $library" && return 1 ;;
  esac
}

# Sets $program to the command that runs a library's driver: set_versioned_program LIBRARY@VERSION
set_versioned_program() {
  local library=${1%@*} install_dir=$build/$1
  case $library in
    confluent-kafka-python | kafka-python | aiokafka)
      program=("$install_dir/bin/python" "$root/tests/clients/$library/survive.py")
      ;;
    java)
      program=(
        java -Xmx128m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn
        -cp "$install_dir:$install_dir/lib/*" Survive
      )
      ;;
    franz-go | sarama) program=("$install_dir/survive") ;;
    kafkajs) program=(node "$install_dir/survive.mjs") ;;
    platformatic) program=("$install_dir/node_modules/.bin/node" "$install_dir/survive.mjs") ;;
    rskafka) program=("$install_dir/target/release/survive") ;;
    *) echo "unknown library: $library" && return 1 ;;
  esac
}

# Builds a driver in a Go module of its own: build_go_driver SOURCE_DIR INSTALL_DIR PACKAGE@VERSION
build_go_driver() {
  mkdir -p "$2"
  cp "$1/survive/main.go" "$2"
  if [ ! -e "$2/survive" ]; then
    rm -f "$2/go.mod"
    go mod init -C "$2" survive
    go get -C "$2" "$3"
  fi
  go build -C "$2" -buildvcs=false -o survive
}

# Installs the packages of a driver's package.json, with another version of the library.
# Usage: install_node_driver SOURCE_DIR INSTALL_DIR PACKAGE@VERSION
install_node_driver() {
  mkdir -p "$2"
  cp "$1/survive.mjs" "$1/package.json" "$2"
  npm install --silent --no-audit --prefer-offline --save-exact --prefix "$2" "$3"
}

# Builds the driver from a copy of its package, with another version of rskafka and without TLS.
# Usage: build_rskafka_driver SOURCE_DIR INSTALL_DIR VERSION
build_rskafka_driver() {
  mkdir -p "$2"
  cp -p "$1"/*.rs "$2"
  sed -e "s/^rskafka = .*/rskafka = \"=$3\"/" -e '/^rustls = /d' "$1/Cargo.toml" > "$2/Cargo.toml"
  cargo build --quiet --release --manifest-path "$2/Cargo.toml" --target-dir "$2/target" --bin survive
}
