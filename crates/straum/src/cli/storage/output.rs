//! The output of `straum storage`, as text and as JSON. Offset and position ranges are inclusive.

use std::fmt::Display;
use std::io::{self, Write};
use std::ops::Range;
use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::{Value, json};
use straum_engine::admin::{CopyReport, DumpItem, LogName, Report};

pub(super) struct Printer<W> {
    pub(super) out: W,
    pub(super) is_json: bool,
}

fn format_range(range: &Range<u64>) -> String {
    match range.end.saturating_sub(1) {
        last if last <= range.start => range.start.to_string(),
        last => format!("{} to {last}", range.start),
    }
}

/// Adds the fields that name a log to an object.
fn with_log(mut object: Value, log: Option<&LogName>) -> Value {
    if let Some(LogName { topic, partition, hidden }) = log {
        object["topic"] = json!(topic);
        object["partition"] = json!(partition);
        hidden.inspect(|hidden| object["hidden_log"] = json!(hidden));
    }
    object
}

fn offsets_json(offsets: &Range<u64>) -> Value {
    json!({ "first_offset": offsets.start, "last_offset": offsets.end.saturating_sub(1) })
}

fn positions_json(positions: &Range<u64>) -> Value {
    json!({ "first_position": positions.start, "last_position": positions.end.saturating_sub(1) })
}

impl<W: Write> Printer<W> {
    pub(super) fn error(&mut self, error: &impl Display) -> io::Result<()> {
        if self.is_json {
            writeln!(self.out, "{}", json!({ "error": error.to_string() }))
        } else {
            Ok(())
        }
    }

    /// Prints the findings. `quarantine` is given if they have been repaired.
    pub(super) fn report(
        &mut self,
        location: &str,
        report: &Report,
        quarantine: Option<&str>,
    ) -> io::Result<()> {
        let Report {
            damage,
            losses,
            lost_entries,
            has_unknown_losses,
            may_have_forked,
            may_lack_compacted_records,
            compactions,
            doubtful_deletions,
            recovered_topics,
            size_bytes,
        } = report;
        let out = &mut self.out;
        if self.is_json {
            let damage = damage
                .iter()
                .map(|damage| json!({ "file": damage.file, "problem": damage.problem }));
            let [losses, compactions] = [losses, compactions].map(|ranges| {
                ranges.iter().map(|(log, offsets)| with_log(offsets_json(offsets), Some(log)))
            });
            let object = json!({
                "damage": damage.collect::<Value>(),
                "lost_records": losses.collect::<Value>(),
                "compacted_records": compactions.collect::<Value>(),
                "lost_entries": lost_entries.iter().map(positions_json).collect::<Value>(),
                "has_unknown_losses": has_unknown_losses,
                "may_have_forked": may_have_forked,
                "may_lack_compacted_records": may_lack_compacted_records,
                "doubtful_deletions": doubtful_deletions,
                "recovered_topics": recovered_topics,
                "size_bytes": size_bytes,
                "is_repaired": quarantine.is_some(),
                "quarantine": quarantine,
            });
            return writeln!(out, "{object}");
        }
        if damage.is_empty() {
            return writeln!(
                out,
                "{location} is intact: verified {} of records",
                HumanBytes(*size_bytes)
            );
        }
        if quarantine.is_none() {
            self.findings(report)?;
        }
        let out = &mut self.out;
        match quarantine {
            Some(quarantine) => {
                writeln!(out, "Repaired. The replaced files are under {quarantine} in {location}")
            }
            None => writeln!(
                out,
                "Nothing was changed. Restore a backup, or stop all brokers and run `straum \
                 storage repair --accept-data-loss` on the same location"
            ),
        }
    }

    /// Prints the damage and the losses as text.
    pub(super) fn findings(&mut self, report: &Report) -> io::Result<()> {
        let Report { damage, losses, lost_entries, has_unknown_losses, recovered_topics, .. } =
            report;
        let out = &mut self.out;
        writeln!(out, "Missing or corrupt:")?;
        damage.iter().try_for_each(|damage| writeln!(out, "  {damage}"))?;
        writeln!(out, "Lost records:")?;
        let compacted = report.compactions.iter().map(|loss| (loss, "what compaction deletes of "));
        let losses: Vec<_> = losses.iter().map(|loss| (loss, "")).chain(compacted).collect();
        for ((log, offsets), part) in &losses {
            let partition = log
                .partition
                .map(|partition| format!(", partition {partition}"))
                .unwrap_or_default();
            let noun = if offsets.end - offsets.start > 1 { "offsets" } else { "offset" };
            let offsets = format_range(offsets);
            writeln!(out, "  topic {}{partition}: {part}{noun} {offsets}", log.topic)?;
        }
        for topic in &report.doubtful_deletions {
            writeln!(
                out,
                "  topic {topic}: possibly records whose deletion or compaction was rejected \
                 because of a lost entry"
            )?;
        }
        if report.may_lack_compacted_records {
            writeln!(out, "  possibly the already compacted records of any compacted topic")?;
        }
        if report.may_have_forked {
            writeln!(
                out,
                "  if the journal has forked, all that one of its histories acknowledged since; \
                 those offsets may hold other records"
            )?;
        }
        if *has_unknown_losses {
            writeln!(
                out,
                "  possibly the newest records of any partition; no evidence of them survives, so \
                 their offsets may be assigned again"
            )?;
        } else if losses.is_empty()
            && report.doubtful_deletions.is_empty()
            && !report.may_lack_compacted_records
            && !report.may_have_forked
        {
            writeln!(out, "  none")?;
        }
        if !lost_entries.is_empty() || *has_unknown_losses {
            writeln!(out, "Lost metadata:")?;
            let entries: Vec<_> = lost_entries.iter().map(format_range).collect();
            let entries = if entries.is_empty() {
                "the newest journal entries".into()
            } else {
                format!("the lost journal entries (at position {})", entries.join(", "))
            };
            writeln!(
                out,
                "  any changes that {entries} made to topics, configs, users, ACLs, start offsets, \
                 committed offsets, share groups and transactions"
            )?;
            writeln!(out, "  any later changes that depended on those")?;
            if report.may_have_forked {
                writeln!(out, "  if the journal has forked, the changes of one of its histories")?;
            }
        }
        for topic in recovered_topics {
            writeln!(
                out,
                "  the name of one topic, and possibly its configs; its records are kept in the \
                 topic {topic}"
            )?;
        }
        Ok(())
    }

    pub(super) fn copy(
        &mut self,
        to: &str,
        report: CopyReport,
        elapsed: Duration,
    ) -> io::Result<()> {
        let CopyReport { copied_bytes, size_bytes, time_ms } = report;
        if self.is_json {
            let object = json!({
                "copied_bytes": copied_bytes,
                "size_bytes": size_bytes,
                "as_of_ms": time_ms,
            });
            return writeln!(self.out, "{object}");
        }
        let copied = HumanBytes(copied_bytes);
        let size = HumanBytes(size_bytes);
        writeln!(
            self.out,
            "Copied {copied} in {elapsed:.1?}. {to} is complete and holds {size} of records"
        )
    }

    pub(super) fn dump_item(&mut self, item: &DumpItem<'_>) -> io::Result<()> {
        if self.is_json {
            return writeln!(self.out, "{}", dump_item_json(item));
        }
        let out = &mut self.out;
        match item {
            DumpItem::Segment { file, positions, size_bytes } => {
                writeln!(
                    out,
                    "segment {file}: entries {}, {size_bytes} bytes",
                    format_range(positions)
                )
            }
            DumpItem::Log { log, offsets, size_bytes } => {
                writeln!(out, "  {log}: offsets {}, {size_bytes} bytes", format_range(offsets))
            }
            DumpItem::Entry { file, position, time_ms, checksum, previous_checksum } => writeln!(
                out,
                "entry {position} in {file}: time_ms={time_ms} checksum={checksum:08x} \
                 previous={previous_checksum:08x}"
            ),
            DumpItem::Command { kind, log, name, fields } => {
                write!(out, "  {kind}")?;
                name.map_or(Ok(()), |name| write!(out, " {name:?}"))?;
                log.as_ref().map_or(Ok(()), |log| write!(out, " {log}"))?;
                fields.iter().try_for_each(|(field, value)| write!(out, " {field}={value}"))?;
                writeln!(out)
            }
            DumpItem::Damage(damage) => writeln!(out, "damage: {damage}"),
        }
    }
}

fn dump_item_json(item: &DumpItem<'_>) -> Value {
    let (kind, mut object) = match item {
        DumpItem::Segment { file, positions, size_bytes } => {
            let mut object = positions_json(positions);
            object["file"] = json!(file);
            object["size_bytes"] = json!(size_bytes);
            ("segment", object)
        }
        DumpItem::Log { log, offsets, size_bytes } => {
            let mut object = with_log(offsets_json(offsets), Some(log));
            object["size_bytes"] = json!(size_bytes);
            ("log", object)
        }
        DumpItem::Entry { file, position, time_ms, checksum, previous_checksum } => (
            "entry",
            json!({
                "file": file,
                "position": position,
                "time_ms": time_ms,
                "checksum": checksum,
                "previous_checksum": previous_checksum,
            }),
        ),
        DumpItem::Command { kind, log, name, fields } => {
            let mut object = with_log(json!({ "command": kind, "name": name }), log.as_ref());
            for (field, value) in fields {
                object[field] = json!(value);
            }
            ("command", object)
        }
        DumpItem::Damage(damage) => {
            ("damage", json!({ "file": damage.file, "problem": damage.problem }))
        }
    };
    object["type"] = json!(kind);
    object
}
