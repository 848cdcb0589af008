//! Tests fault injection into a `BrokerMachine`. The broker is this test binary, re-executed: it
//! stores no records, but writes to its disk on every request.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::{env, process};

use rustix::process::geteuid;
use straum_check::kafka::fault::{BrokerFaultKind, BrokerFaultStep};
use straum_check::kafka::machine::BrokerMachine;

/// The fake broker that the other tests spawn.
#[test]
#[ignore = "spawned as a subprocess by other tests"]
fn fake_broker() {
    let args: Vec<String> = env::args().collect();
    let [.., port, dir] = &args[..] else { return };
    let Ok(port) = port.parse::<u16>() else { return };
    let append = |name| File::options().create(true).append(true).open(Path::new(dir).join(name));
    let mut synced = append("synced").unwrap();
    let mut unsynced = append("unsynced").unwrap();
    for client in TcpListener::bind(("127.0.0.1", port)).unwrap().incoming() {
        let mut client = client.unwrap();
        client.read_exact(&mut [0; 14]).unwrap();
        synced.write_all(&[1; 10_000]).unwrap();
        synced.sync_all().unwrap();
        unsynced.write_all(&[1; 10_000]).unwrap();
        client.write_all(&[0, 0, 0, 6, 0, 0, 0, 7, 0, 0]).unwrap();
    }
}

fn start_machine(name: &str, kinds: &[BrokerFaultKind]) -> (BrokerMachine, PathBuf) {
    let dir = env::temp_dir().join(format!("straum-machine-{name}-{}", process::id()));
    fs::create_dir_all(&dir).unwrap();
    let args =
        ["broker_machine::fake_broker", "--exact", "--ignored", "--nocapture", "{port}", "{dir}"];
    let args = args.map(str::to_owned);
    let mut machine =
        BrokerMachine::new(env::current_exe().unwrap(), &args, &dir, kinds, 1).unwrap();
    machine.wait_until_ready(|| false).unwrap();
    (machine, dir)
}

fn can_mount() -> bool {
    let supported = geteuid().is_root() && Path::new("/dev/loop-control").exists();
    if !supported {
        let _ = writeln!(io::stderr(), "skipped: requires root and a loop device");
    }
    supported
}

#[test]
fn broker_is_unavailable_during_fault_and_recovers() {
    let kinds = [BrokerFaultKind::Kill, BrokerFaultKind::Pause, BrokerFaultKind::Restart];
    let (mut machine, dir) = start_machine("faults", &kinds);
    for kind in kinds {
        assert!(machine.apply_fault_step(BrokerFaultStep::Inject(kind)).unwrap());
        assert!(!machine.is_ready(), "{kind:?}");
        assert_eq!(
            machine.poll_unexpected_exit().unwrap(),
            None,
            "injected fault should not count as an unexpected exit"
        );
        machine.apply_fault_step(BrokerFaultStep::Heal(kind)).unwrap();
        machine.wait_until_ready(|| false).unwrap();
    }
    drop(machine);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn broker_stays_down_until_original_fault_heals() {
    let (mut machine, dir) =
        start_machine("overlap", &[BrokerFaultKind::Kill, BrokerFaultKind::Restart]);
    assert!(machine.apply_fault_step(BrokerFaultStep::Inject(BrokerFaultKind::Restart)).unwrap());
    assert!(!machine.apply_fault_step(BrokerFaultStep::Inject(BrokerFaultKind::Kill)).unwrap());
    machine.apply_fault_step(BrokerFaultStep::Heal(BrokerFaultKind::Kill)).unwrap();
    assert!(!machine.is_ready());
    machine.heal_all().unwrap();
    machine.wait_until_ready(|| false).unwrap();
    drop(machine);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn unsynced_data_survives_kill_but_not_power_failure() {
    if !can_mount() {
        return;
    }
    let (mut machine, dir) =
        start_machine("power", &[BrokerFaultKind::Kill, BrokerFaultKind::Power]);
    let length = |name| fs::metadata(dir.join("disk/data").join(name)).map_or(0, |m| m.len());
    for kind in [BrokerFaultKind::Kill, BrokerFaultKind::Power] {
        let before = (length("synced"), length("unsynced"));
        assert!(machine.apply_fault_step(BrokerFaultStep::Inject(kind)).unwrap());
        assert_eq!(length("synced"), before.0);
        assert_eq!(length("unsynced") < before.1, kind == BrokerFaultKind::Power);
        machine.apply_fault_step(BrokerFaultStep::Heal(kind)).unwrap();
        machine.wait_until_ready(|| false).unwrap();
    }
    drop(machine);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn broker_is_restarted_after_exit_on_full_disk() {
    if !can_mount() {
        return;
    }
    let (mut machine, dir) = start_machine("full", &[BrokerFaultKind::FullDisk]);
    machine.apply_fault_step(BrokerFaultStep::Inject(BrokerFaultKind::FullDisk)).unwrap();
    while machine.is_ready() {}
    assert_eq!(machine.poll_unexpected_exit().unwrap(), None);
    machine.apply_fault_step(BrokerFaultStep::Heal(BrokerFaultKind::FullDisk)).unwrap();
    machine.wait_until_ready(|| false).unwrap();
    assert!(fs::read_to_string(dir.join("broker.log")).unwrap().contains("StorageFull"));
    drop(machine);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn unexpected_exit_is_reported_with_log_tail() {
    let dir = env::temp_dir().join(format!("straum-machine-end-{}", process::id()));
    fs::create_dir_all(&dir).unwrap();
    let args = ["-c", "echo I cannot listen at {port}; exit 3"].map(str::to_owned);
    let mut machine = BrokerMachine::new("/bin/sh".into(), &args, &dir, &[], 1).unwrap();
    let error = machine.wait_until_ready(|| false).unwrap_err();
    assert!(error.to_string().ends_with("exit status: 3"), "{error}");
    assert!(machine.stderr_tail().concat().contains("I cannot listen at"));
    let _taken = TcpListener::bind("127.0.0.1:9092"); // if this fails, another process already holds the port
    let error = BrokerMachine::new("/bin/sh".into(), &[], &dir, &[], 1).unwrap_err();
    assert!(error.to_string().contains("9092") && error.to_string().contains("{port}"), "{error}");
    fs::remove_dir_all(dir).unwrap();
}
