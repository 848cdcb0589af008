//! PostgreSQL servers and poolers in temporary directories.

use std::env;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use tempfile::TempDir;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::{postgres_bin, wait_for};
use crate::broker_process::{free_port, print_log_on_failure};

/// The password of the role `app`. The roles `postgres` and `straum` need none.
pub(super) const PASSWORD: &str = "hunter2";

/// The user and the group that run the servers if the tests run as root.
pub(super) const NOBODY: u32 = 65_534;

const SETTINGS: &str = "
    listen_addresses = '127.0.0.1'
    unix_socket_directories = ''
    shared_buffers = 16MB
    dynamic_shared_memory_type = mmap
    wal_keep_size = 256MB
    wal_retrieve_retry_interval = 100ms
";

const HBA: &str = "
    host all app 127.0.0.1/32 scram-sha-256
    host all,replication all 127.0.0.1/32 trust
";

pub(super) fn program(name: &str) -> PathBuf {
    postgres_bin().join(name)
}

pub(super) fn url(ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("postgres://straum@{}/postgres", hosts.join(","))
}

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a command that runs in `dir`, and hands that directory to the command's user.
fn unprivileged(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(dir).env("LC_ALL", "C");
    if rustix::process::geteuid().is_root() {
        output(Command::new("chown").args(["-R", &format!("{NOBODY}:{NOBODY}")]).arg(dir));
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

fn copy_contents(from: &Path, to: &Path) {
    output(Command::new("cp").arg("-R").arg(from.join(".")).arg(to));
    fs::set_permissions(to, Permissions::from_mode(0o700)).unwrap();
}

/// The result of `initdb`, which is kept between runs. Any copy can be a standby of any other.
static TEMPLATE: LazyLock<PathBuf> = LazyLock::new(|| {
    let version = output(Command::new(program("postgres")).arg("--version"));
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let template = cache.join(version.replace(|character: char| !character.is_alphanumeric(), "-"));
    if !template.exists() {
        fs::create_dir_all(cache).unwrap();
        let dir = TempDir::new().unwrap();
        let staged = TempDir::new_in(cache).unwrap();
        let options = ["-D.", "-Upostgres", "-EUTF8", "--no-sync", "--wal-segsize=4"];
        output(unprivileged(&program("initdb"), dir.path()).args(options));
        copy_contents(dir.path(), staged.path());
        fs::rename(staged.path(), &template).ok(); // Another process may have been faster.
    }
    template
});

/// A process that gets a signal when it is dropped, and also if the tests are killed.
struct Daemon(Child);

impl Daemon {
    fn spawn(dir: &Path, program: &Path, argument: &str, signal: &str) -> Self {
        let log = File::options().create(true).append(true).open(dir.join("output")).unwrap();
        let script = r#""$0" "$1" >&2 & read _; while kill -"$2" $! 2>&-; do sleep 0.02; done"#;
        let mut shell = unprivileged(Path::new("sh"), dir);
        shell.args(["-c", script]).arg(program).args([argument, signal]);
        Self(shell.stdin(Stdio::piped()).stderr(log).spawn().unwrap())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.wait().ok(); // This closes its stdin.
    }
}

/// A connection, whose transaction can stay open between statements.
pub(super) struct SqlSession(tokio_postgres::Client);

impl SqlSession {
    pub(super) async fn open(url: &str) -> Result<Self, tokio_postgres::Error> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        Ok(Self(client))
    }

    /// Runs statements, and returns the first value of the last row, or nothing.
    pub(super) async fn run(&self, text: &str) -> Result<String, tokio_postgres::Error> {
        let messages = self.0.simple_query(text).await?;
        let value = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        Ok(value.unwrap_or_default())
    }
}

/// Like [`SqlSession::run`], on a new connection.
pub(super) async fn try_sql(url: &str, text: &str) -> Result<String, tokio_postgres::Error> {
    SqlSession::open(url).await?.run(text).await
}

pub(crate) struct Server {
    daemon: Option<Daemon>,
    pub(super) dir: TempDir,
    pub(super) port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        print_log_on_failure(&self.dir.path().join("output"));
    }
}

impl Server {
    fn create(settings: &str) -> Self {
        let server = Self { daemon: None, dir: TempDir::new().unwrap(), port: free_port() };
        copy_contents(&TEMPLATE, server.dir.path());
        server.write("postgresql.conf", &format!("{SETTINGS}port = {}\n{settings}", server.port));
        server.write("pg_hba.conf", HBA);
        server
    }

    /// Starts a primary, on which the role `straum` may create schemas and `app` may do nothing.
    pub(crate) async fn primary() -> Self {
        let mut server = Self::create("");
        server.start().await;
        let roles = format!(
            "CREATE ROLE straum LOGIN; GRANT CREATE ON DATABASE postgres TO straum;
            CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"
        );
        server.sql(&roles).await;
        server
    }

    /// Starts a primary, and restores a file that holds a [`dump`](Self::dump).
    pub(crate) async fn from_dump(path: &Path) -> Self {
        let server = Self::primary().await;
        // As pg_dump does, because a function can precede the tables that it uses.
        let script =
            "SET check_function_bodies = off;".to_owned() + &fs::read_to_string(path).unwrap();
        try_sql(&server.url(), &script).await.unwrap();
        server
    }

    /// Returns the cluster's schema and rows, as SQL that any version of PostgreSQL accepts.
    pub(crate) fn dump(&self) -> String {
        let options = ["--schema=straum", "--no-owner", "--column-inserts"];
        let dump = output(Command::new(program("pg_dump")).args(options).arg(self.url()));
        let is_portable = |line: &&str| !line.starts_with("SET ") && !line.starts_with('\\');
        dump.split_inclusive('\n').filter(is_portable).collect()
    }

    /// Starts a primary and a synchronous standby.
    pub(super) async fn pair() -> (Self, Self) {
        let primary = Self::primary().await;
        let standby = primary.standby().await;
        primary.set("synchronous_standby_names", "*").await;
        (primary, standby)
    }

    pub(super) async fn standby(&self) -> Self {
        let source = format!("host=127.0.0.1 port={} user=postgres", self.port);
        let mut standby = Self::create(&format!("primary_conninfo = '{source}'"));
        standby.write("standby.signal", "");
        standby.start().await;
        standby.wait_until("EXISTS (SELECT FROM pg_roles WHERE rolname = 'app')").await;
        standby
    }

    /// Writes a private file in the data directory. The server can read it after its next start.
    pub(super) fn write(&self, name: &str, text: &str) {
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
    }

    pub(super) async fn start(&mut self) {
        self.daemon = Some(Daemon::spawn(self.dir.path(), &program("postgres"), "-D.", "QUIT"));
        wait_for("PostgreSQL", async || try_sql(&self.admin_url(), "").await.is_ok()).await;
    }

    /// Stops the server without a checkpoint, and without waiting for its standbys.
    pub(super) fn crash(&mut self) {
        self.daemon = None;
    }

    /// Sets a parameter that needs a restart, and restarts the server.
    pub(super) async fn restart_with(&mut self, name: &str, value: &str) {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        self.crash();
        self.start().await;
    }

    pub(super) async fn promote(&self) {
        assert_eq!(self.sql("SELECT pg_promote()").await, "t");
    }

    pub(crate) fn url(&self) -> String {
        url(&[self.port])
    }

    pub(super) fn app_url(&self, password: &str) -> String {
        self.url().replace("straum@", &format!("app:{password}@"))
    }

    fn admin_url(&self) -> String {
        let options = "-c synchronous_commit=local -c default_transaction_read_only=off";
        format!("host=127.0.0.1 port={} user=postgres options='{options}'", self.port)
    }

    /// Runs statements as the superuser, who does not wait for a standby.
    pub(super) async fn sql(&self, text: &str) -> String {
        try_sql(&self.admin_url(), text).await.unwrap_or_else(|error| panic!("{text}: {error:?}"))
    }

    pub(super) async fn number(&self, query: &str) -> i64 {
        self.sql(query).await.parse().unwrap()
    }

    pub(super) async fn wait_until(&self, condition: &str) {
        let url = self.admin_url();
        let query = format!("SELECT {condition}");
        wait_for(condition, async || try_sql(&url, &query).await.is_ok_and(|value| value == "t"))
            .await;
    }

    pub(super) async fn set(&self, name: &str, value: &str) {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        self.sql("SELECT pg_reload_conf()").await;
        let url = self.url();
        let show = format!("SHOW {name}");
        wait_for(name, async || try_sql(&url, &show).await.unwrap() == value).await;
    }

    /// Returns whether a journal entry contains this text.
    pub(super) async fn has_entry(&self, text: &str) -> bool {
        self.sql(&format!("SELECT {}", entry_exists(text))).await == "t"
    }

    pub(super) async fn wait_for_entry(&self, text: &str) {
        self.wait_until(&entry_exists(text)).await;
    }

    /// Ages all entries, until the brokers have trimmed those up to `position`.
    pub(crate) async fn trim_beyond(&self, position: i64) {
        wait_for("a trim", async || {
            let age = "UPDATE straum.journal SET appended_at = now() - interval '2 minutes'
                WHERE appended_at > now() - interval '1 minute'";
            try_sql(&self.admin_url(), age).await.ok(); // It can deadlock with the trim.
            self.number("SELECT first_position FROM straum.cluster").await > position
        })
        .await;
    }

    pub(super) async fn last_position(&self) -> i64 {
        self.number("SELECT max(position) FROM straum.journal").await
    }

    /// Calls a function on each backend that waits for a standby, and returns their number.
    pub(super) async fn signal_waiting_commits(&self, function: &str) -> i64 {
        let waiting = "pg_stat_activity WHERE wait_event = 'SyncRep'";
        self.number(&format!("SELECT count({function}(pid)) FROM {waiting}")).await
    }
}

fn entry_exists(text: &str) -> String {
    format!("EXISTS (SELECT FROM straum.journal WHERE position('{text}' IN entry) > 0)")
}

/// `PgBouncer` in transaction mode.
pub(super) struct Pooler {
    _daemon: Daemon,
    _dir: TempDir,
    pub(super) url: String,
}

impl Pooler {
    pub(super) async fn start(server: &Server, pool_size: u32) -> Self {
        let path = env::var("PATH").unwrap_or_default() + ":/usr/sbin";
        let mut programs = env::split_paths(&path).map(|dir| dir.join("pgbouncer"));
        let Some(program) = programs.find(|program| program.exists()) else {
            panic!("this test needs PgBouncer, but pgbouncer is not in PATH or /usr/sbin")
        };
        let dir = TempDir::new().unwrap();
        let port = free_port();
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=straum\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\ndefault_pool_size = {pool_size}\n",
            server.port
        );
        fs::write(dir.path().join("pgbouncer.ini"), config).unwrap();
        let daemon = Daemon::spawn(dir.path(), &program, "pgbouncer.ini", "KILL");
        let url = url(&[port]);
        wait_for("PgBouncer", async || try_sql(&url, "SELECT 1").await.is_ok()).await;
        Self { _daemon: daemon, _dir: dir, url }
    }
}
