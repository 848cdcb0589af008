# What the scripts of this folder share: installing clients, starting them, and starting a broker for them.
# It is sourced, never run.
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
build=$root/target/clients # Everything that a registry serves goes here, one folder for each client.
broker=${BROKER:-$root/target/release/straum --data-dir DIR --listen 127.0.0.1:PORT}

java_login=()
[ -z "${SECURITY:-}" ] || . "$root/clients/security/login.sh"

clients=(
  kcat confluent-kafka-python kafka-python aiokafka java franz-go sarama kafkajs platformatic rskafka
)

# Reads [--bootstrap HOST:PORT] [--records N] [CLIENT ...] into $bootstrap, $records and $clients.
arguments() {
  bootstrap=""
  while [[ ${1:-} == --* ]]; do
    case $1 in
      --bootstrap) bootstrap=${2:?} ;;
      --records) records=${2:?} ;;
      *) sed -n '2,/^set/s/^# //p' "$0" && exit 2 ;;
    esac
    shift 2
  done
  [ $# = 0 ] || clients=("$@")
  trap 'kill $(jobs -p) 2> /dev/null || true' EXIT # A broker of our own gets its own trap.
}

# Installs a client and builds our programs for it.
install_client() {
  local here=$root/clients/$1 there=$build/$1
  case $1 in
    kcat) command -v kcat > /dev/null || { apt-get update && apt-get install --yes kcat; } ;;
    confluent-kafka-python | kafka-python | aiokafka | first-try) venv "$1" --requirement "$here/requirements.txt" ;;
    java)
      maven java org.apache.kafka:kafka-clients:4.4.0 org.slf4j:slf4j-simple:1.7.36 \
        com.fasterxml.jackson.core:jackson-databind:2.21.7 org.bitbucket.b_c:jose4j:0.9.6 # For tokens.
      javac -d "$there" -cp "$there/lib/*" "$root/clients/records/Records.java" "$here"/*.java
      ;;
    franz-go | sarama)
      mkdir -p "$there"
      go build -C "$root/clients" -o "$there/" "./$1/..."
      ;;
    kafkajs | platformatic | console)
      mkdir -p "$there"
      cp "$root/clients/records/records.mjs" "$here"/* "$there"
      npm install --silent --prefix "$there"
      ;;
    kafka) maven kafka org.apache.kafka:kafka_2.13:4.4.0 org.apache.kafka:kafka-tools:4.4.0 ;; # The broker.
    rskafka) cargo build --quiet --release --manifest-path "$here/Cargo.toml" --target-dir "$there" ;;
    *) echo "there is no client $1" && return 1 ;;
  esac
}

# Sets $program to the command that runs one of our programs for a client: program_of CLIENT PROGRAM
program_of() {
  local here=$root/clients/$1 there=$build/$1
  case $1 in
    kcat) program=("$here/$2") ;;
    confluent-kafka-python | kafka-python | aiokafka | first-try)
      program=(env PYTHONDONTWRITEBYTECODE=1 PYTHONPATH="$root/clients/records" "$there/bin/python" "$here/$2.py")
      ;;
    java) program=(java "${java_login[@]}" -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$there:$there/lib/*" "${2^}") ;;
    franz-go | sarama) program=("$there/$2") ;;
    kafkajs) program=(node "$there/$2.mjs") ;;
    platformatic) program=("$there/node_modules/.bin/node" "$there/$2.mjs") ;; # A newer Node.js, from npm.
    rskafka) program=("$there/release/$2") ;;
  esac
}

# Puts jars and what they depend on into target/clients/NAME/lib: maven NAME GROUP:ARTIFACT:VERSION[:CLASSIFIER] …
maven() {
  local there=$build/$1 jar group artifact version classifier
  shift
  [ "$(cat "$there/installed" 2> /dev/null)" != "$*" ] || return 0
  rm -rf "$there" && mkdir -p "$there"
  {
    echo "<project><modelVersion>4.0.0</modelVersion><groupId>clients</groupId><artifactId>clients</artifactId>"
    echo "<version>1</version><dependencies>"
    for jar in "$@"; do
      IFS=: read -r group artifact version classifier <<< "$jar"
      echo "<dependency><groupId>$group</groupId><artifactId>$artifact</artifactId>"
      echo "<version>$version</version>${classifier:+<classifier>$classifier</classifier>}</dependency>"
    done
    echo "</dependencies></project>"
  } > "$there/pom.xml"
  mvn --quiet --batch-mode --file "$there/pom.xml" dependency:copy-dependencies -DoutputDirectory=lib
  echo "$*" > "$there/installed"
}

# Puts packages from PyPI into a virtual environment at target/clients/NAME: venv NAME PACKAGE==VERSION …
venv() {
  [ -e "$build/$1/bin/pip" ] || python3 -m venv "$build/$1"
  "$build/$1/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}

# Unpacks packages of Debian into target/clients/NAME, as some refuse to be installed beside others: debian NAME PACKAGE …
debian() {
  local there=$build/$1 package
  if [ ! -e "$there/usr" ]; then
    mkdir -p "$there/packages"
    (cd "$there/packages" && apt-get --quiet=2 update && apt-get --quiet=2 -o APT::Sandbox::User=root download "${@:2}")
    for package in "$there"/packages/*.deb; do dpkg --extract "$package" "$there"; done
  fi
  LD_LIBRARY_PATH=$(printf '%s:' "$there"/lib/*-linux-gnu "$there"/usr/lib/*-linux-gnu)
  export LD_LIBRARY_PATH
}

# Starts a broker of our own, or as many as BROKERS says, which end with this script.
start_own_broker() {
  brokers=()
  prepare_broker
  trap stop_broker EXIT
  start_broker
  brokers=("$port $broker_pid")
  while ((${#brokers[@]} < ${BROKERS:-1})); do
    free_port
    start_broker
    brokers+=("$port $broker_pid")
  done
}

# Kills the broker, or the next one in turn, and starts it again.
kill_broker() {
  read -r port broker_pid <<< "${brokers[0]}"
  kill -KILL "$broker_pid"
  wait "$broker_pid" 2> /dev/null || true
  start_broker
  brokers=("${brokers[@]:1}" "$port $broker_pid")
}

# Builds the broker, unless BROKER names another one or BUILT is set, and chooses a free port and an empty data directory for it.
prepare_broker() {
  [ -n "${BROKER:-}${BUILT:-}" ] || cargo build --quiet --release --manifest-path "$root/Cargo.toml" -p straum
  mkdir -p "$build"
  data=$(mktemp -d "$build/data.XXXXXX")
  free_port
  bootstrap=127.0.0.1:$port
}

# Starts the broker and waits until it listens. Its pid is $broker_pid, its output goes to $data.log.
start_broker() {
  local command=${broker//DIR/$data}
  ${command//PORT/$port} >> "$data.log" 2>&1 &
  broker_pid=$!
  wait_for_port "$port" "$broker_pid" "$data.log"
}

# Ends the broker as an operator does, and whatever else this script has started. If anything failed, the broker's
# data and output stay.
stop_broker() {
  local outcome=${1:-$?} code=0 it
  kill $(jobs -p) 2> /dev/null || true
  wait "$broker_pid" || code=$?
  for it in "${brokers[@]}"; do wait "${it#* }" 2> /dev/null || true; done
  { kill -KILL $(jobs -p) && wait; } 2> /dev/null || true # Some clients wait for a broker before they end.
  [ "$code" = 0 ] || [ -n "${BROKER:-}" ] || { echo "the broker ended with exit code $code" && outcome=1; }
  [ "$outcome" = 0 ] && rm -rf "$data"* || echo "what the broker stored and said is in $data*"
  exit "$outcome"
}

# Creates a topic with the broker's defaults, as asking for it does.
create_topic() { until kcat -L -b "$bootstrap" -t "$1" | grep -q ' with [1-9]'; do sleep 0.1; done; }

# Runs one of Apache Kafka's own tools, without its remarks about logging: tool CLASS BROKER [OPTION …]
tool() { java "${java_login[@]}" -Xmx256m -cp "$build/kafka/lib/*" "org.apache.kafka.tools.$1" --bootstrap-server "${@:2}" 2> /dev/null; }

# Reads as a member of a group until the end, or until some records came, and commits: read_as GROUP BROKER TOPIC [-c COUNT]
read_as() { kcat -q -G "$1" -b "$2" -X auto.offset.reset=earliest -e "${@:4}" "$3"; }

# Puts 10,000 lines into a topic, of which a group has read 4,000, some of them in each partition: lines_to_read TOPIC GROUP
lines_to_read() {
  seq 4000 | kcat -P -b "$bootstrap" -X sticky.partitioning.linger.ms=0 -t "$1"
  read_as "$2" "$bootstrap" "$1" > /dev/null
  seq 4001 10000 | kcat -P -b "$bootstrap" -t "$1"
}

# Prints a topic's first records once they are there, or as many as came within two minutes: first_records TOPIC COUNT [OPTION …]
first_records() {
  create_topic "$1"
  timeout 120 kcat -q -C -u -b "$bootstrap" -t "$1" -c "$2" "${@:3}" || true
}

# Says what came, and ends the script if something else was expected: expect WHAT EXPECTED CAME
expect() {
  [ "$2" != "$3" ] || { echo "$1: $3" && return; }
  echo "$1: expected $2, but came $3"
  exit 1
}

# Sets $port to one at which nobody listens.
free_port() {
  port=$((20000 + RANDOM % 10000))
  while (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do port=$((port + 2)); done
}

# Waits until a command prints what is expected, for three minutes at most: await WHAT EXPECTED COMMAND …
await() {
  local end=$((SECONDS + 180)) came
  until came=$("${@:3}") && [ "$came" = "$2" ] || [ $SECONDS -gt $end ]; do sleep 1; done
  expect "$1" "$2" "$came"
}

# Creates, changes or shows topics with Apache Kafka's own tool: kafka_topics --create …
kafka_topics() {
  install_client kafka
  tool TopicCommand "$bootstrap" "$@"
}

# Writes numbered lines into a topic: write_lines TOPIC FIRST LAST
write_lines() { seq -f "line %.0f" "$2" "$3" | kcat -q -P -b "$bootstrap" -t "$1"; }

# Prints the values of a topic, or how many there are: read_topic TOPIC, count_records TOPIC
read_topic() { kcat -q -C -e -b "$bootstrap" -t "$1" 2> /dev/null; }
count_records() { read_topic "$1" | wc -l; }

# Prints the newest value of each key in a topic, sorted: newest_values TOPIC
newest_values() {
  kcat -q -C -e -b "$bootstrap" -t "$1" -f '%k %s\n' | awk '{ last[$1] = $2 } END { for (it in last) print it, last[it] }' | sort
}

# Expects each line up to LAST to be in a topic in capitals, once: expect_capitals TOPIC LAST
expect_capitals() {
  expect "lines that came wrongly, twice or never" 0 \
    "$(read_topic "$1" | sort | comm -3 - <(seq -f "LINE %.0f" "$2" | sort) | wc -l)"
}

# Lets the broker compact a topic as soon as it can: compact_soon TOPIC
compact_soon() {
  install_client kafka
  tool ConfigCommand "$bootstrap" --alter --topic "$1" \
    --add-config min.cleanable.dirty.ratio=0.01,max.compaction.lag.ms=1000 > /dev/null
}

# Waits until a topic has no more than some records, since the others were compacted: await_compaction TOPIC COUNT
await_compaction() {
  has_at_most() { [ "$(count_records "$1")" -le "$2" ] && echo yes; }
  await "$1 has at most $2 records" yes has_at_most "$@"
}

# Adds up what a group has committed in a topic's partitions, as Apache Kafka's own tool shows it: committed GROUP TOPIC
committed() {
  install_client kafka
  tool consumer.group.ConsumerGroupCommand "$bootstrap" --describe --group "$1" |
    awk -v topic="$2" '$2 == topic { sum += $4 } END { print sum + 0 }'
}

# Waits until a process listens, or shows what it said if it ends: wait_for_port PORT PID LOG
wait_for_port() {
  until (: < "/dev/tcp/127.0.0.1/$1") 2> /dev/null; do
    kill -0 "$2" 2> /dev/null || { cat "$3" && echo "it has ended" && return 1; }
    sleep 0.05
  done
}
