//! `straum storage dump` of what follows the last intact point: a summary, or a topic's records.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde_json::json;
use straum_broker::metadata::registers::{RegisterSubject, describe_register};
use straum_engine::OpenError;
use straum_engine::admin::{
    self, AdminError, CommandSummary, LogName, LostItem, LostPayload, Quarantine, RecordFormat,
    Storage,
};
use straum_protocol::batch;

use straum_protocol::record_content::RecordContent;
use straum_protocol::records::{Decompressor, RecordIter};

use super::output::{Printer, command_json, format_log, format_range, positions_json, with_log};
use crate::cli::json_record::{write_json_bytes, write_json_headers};
use crate::cli::time::format_time;

/// The size up to which a batch is decompressed, in bytes. No broker accepts a larger one.
const MAX_BATCH_BYTES: usize = 100 << 20;

/// The options of `straum storage dump` that select what a repair gives up.
#[derive(Debug, clap::Args)]
pub(super) struct LostArgs {
    /// List what follows the last intact point instead: the changes, and the number of records in
    /// each partition. The cluster may have rejected some of them.
    #[arg(long)]
    lost: bool,

    /// Like --lost, after a repair. NAME is what the repair has printed.
    #[arg(long, value_name = "NAME")]
    quarantine: Option<Quarantine>,

    /// Print this topic's records that follow the last intact point, one JSON object per line, for
    /// `straum topic produce TOPIC --json-input`. After a repair, add --quarantine.
    #[arg(long, value_name = "TOPIC")]
    records: Option<String>,

    /// With --records, print instead the older records that compaction has rewritten since that
    /// point. They matter only if the report lists their offsets as lost.
    #[arg(long, requires = "records")]
    compacted: bool,
}

impl LostArgs {
    pub(super) fn is_requested(&self) -> bool {
        self.lost || self.quarantine.is_some() || self.records.is_some()
    }

    pub(super) fn dump(
        &self,
        storage: &Storage,
        format: &RecordFormat,
        printer: &mut Printer<impl Write>,
    ) -> Result<(), AdminError> {
        let mut counts = BTreeMap::<LogName, u64>::new();
        admin::dump_lost(storage, self.quarantine, format, &mut |item| match item {
            LostItem::Payload(payload) if payload.log.hidden.is_some() != self.compacted => Ok(()),
            LostItem::Payload(payload) => {
                if let Some(topic) = &self.records {
                    if *topic != payload.log.topic {
                        return Ok(());
                    }
                    write_records(&mut printer.out, &payload)?;
                }
                let header = batch::read_header(payload.bytes);
                *counts.entry(payload.log).or_default() +=
                    header.map_or(0, |header| u64::from(header.count));
                Ok(())
            }
            LostItem::Damage(damage) if self.records.is_some() => {
                writeln!(io::stderr(), "warning: {damage}")
            }
            _ if self.records.is_some() => Ok(()),
            item => write_item(printer, &item),
        })?;
        let written = self.write_counts(printer, &counts);
        written.map_err(|error| OpenError::Io { file: "the output".into(), error }.into())
    }

    fn write_counts(
        &self,
        printer: &mut Printer<impl Write>,
        counts: &BTreeMap<LogName, u64>,
    ) -> io::Result<()> {
        if counts.is_empty() {
            let topic = self.records.as_ref().map(|topic| format!(" of topic {topic:?}"));
            let advice =
                if self.quarantine.is_none() { ". After a repair, add --quarantine" } else { "" };
            return writeln!(
                io::stderr(),
                "No readable records{} follow the last intact point{advice}",
                topic.unwrap_or_default()
            );
        }
        for (log, records) in counts.iter().filter(|_| self.records.is_none()) {
            if printer.is_json {
                let object = with_log(json!({ "type": "records", "records": records }), Some(log));
                writeln!(printer.out, "{object}")?;
            } else {
                writeln!(printer.out, "{}: {records} readable records", format_log(log))?;
            }
        }
        Ok(())
    }
}

/// Prints an item other than a payload.
fn write_item(printer: &mut Printer<impl Write>, item: &LostItem<'_>) -> io::Result<()> {
    let (kind, mut object, line) = match item {
        LostItem::Payload(_) => return Ok(()),
        LostItem::Change { time_ms, command } => {
            let Some(change) = describe_change(command) else { return Ok(()) };
            let mut object = command_json(command);
            object["time_ms"] = json!(time_ms);
            ("change", object, format!("{}  {change}", format_time(*time_ms)))
        }
        LostItem::SortedEntries(positions) => {
            let line = format!("of entries {}, only the records survive", format_range(positions));
            ("segment", positions_json(positions), line)
        }
        LostItem::Damage(damage) => {
            let object = json!({ "file": damage.file, "problem": damage.problem });
            ("damage", object, format!("damage: {damage}"))
        }
    };
    object["type"] = json!(kind);
    if printer.is_json {
        writeln!(printer.out, "{object}")
    } else {
        writeln!(printer.out, "{line}")
    }
}

/// Names a change, unless it is one that brokers and clients repeat by themselves.
fn describe_change(command: &CommandSummary<'_>) -> Option<String> {
    let CommandSummary { kind, log, name, fields } = command;
    let mut words = vec![kind.replace('_', " ")];
    if let "set_register" | "put_topic" | "delete_register" | "delete_topic" = *kind {
        let RegisterSubject { kind: subject, name } = describe_register((*name)?)?;
        let verb = if kind.starts_with("delete") { "delete" } else { "create or change" };
        return Some(format!("{verb} {subject} {}", name.replace(char::is_control, "?")));
    }
    words.extend(name.map(|name| format!("{name:?}")));
    words.extend(log.as_ref().map(ToString::to_string));
    words.extend(fields.iter().map(|(field, value)| format!("{field}={value}")));
    Some(words.join(" "))
}

fn write_records(out: &mut impl Write, payload: &LostPayload<'_>) -> io::Result<()> {
    let LostPayload { log, bytes, is_undecided } = payload;
    let malformed = || io::Error::other(format!("a batch of {log} is malformed"));
    let header = batch::read_header(bytes).ok_or_else(malformed)?;
    let body = Decompressor::new(MAX_BATCH_BYTES).decompress(&header, bytes)?;
    for record in RecordIter::new(header, &body) {
        let content = RecordContent::parse(record.content).ok_or_else(malformed)?;
        write!(out, r#"{{"topic":{},"partition":{},"#, json!(log.topic), json!(log.partition))?;
        if *is_undecided {
            write!(out, r#""transaction":"undecided","#)?;
        }
        write!(out, r#""timestamp":{},"key":"#, record.time_ms)?;
        write_json_bytes(out, content.key)?;
        write!(out, r#","value":"#)?;
        write_json_bytes(out, content.value)?;
        write!(out, r#","headers":"#)?;
        write_json_headers(out, content.headers)?;
        writeln!(out, "}}")?;
    }
    Ok(())
}
