//! Collects anomalies. All are counted, but only the earliest few of each kind are formatted and
//! retained, so a flood of anomalies costs little time or memory.

use super::kinds::{ANOMALY_TABLE, AnomalyDefinition, AnomalyKind};
use super::{Anomaly, Finding, MAX_EXAMPLES};
use crate::history::{History, KeyId};
use crate::time::Nanos;

pub(super) struct AnomalyCollector<'h> {
    history: &'h History,
    /// Indexed by [`AnomalyKind`].
    by_kind: [AnomalyOccurrences; ANOMALY_TABLE.len()],
}

#[derive(Default)]
struct AnomalyOccurrences {
    count: u64,
    /// The earliest occurrences, at most [`MAX_EXAMPLES`].
    examples: Vec<Anomaly>,
}

impl<'h> AnomalyCollector<'h> {
    pub(super) fn new(history: &'h History) -> Self {
        Self { history, by_kind: std::array::from_fn(|_| AnomalyOccurrences::default()) }
    }

    /// Adds an anomaly, timestamped with the latest completion among its evidence.
    pub(super) fn add(
        &mut self,
        kind: AnomalyKind,
        key: Option<KeyId>,
        evidence: &[usize],
        text: impl FnOnce() -> String,
    ) {
        let completed_ns =
            evidence.iter().map(|&index| self.history.operations[index].completed_ns);
        let at_ns = completed_ns.max().unwrap_or_default();
        self.add_at(kind, at_ns, || {
            let mut evidence = evidence.to_vec();
            evidence.sort_unstable();
            evidence.dedup();
            Anomaly { text: text(), key, at_ns, evidence }
        });
    }

    /// Adds an anomaly observed at `at_ns`.
    pub(super) fn add_at(
        &mut self,
        kind: AnomalyKind,
        at_ns: Nanos,
        build_anomaly: impl FnOnce() -> Anomaly,
    ) {
        let occurrences = &mut self.by_kind[kind as usize];
        occurrences.count += 1;
        let index = occurrences.examples.partition_point(|earlier| earlier.at_ns <= at_ns);
        if index < MAX_EXAMPLES {
            occurrences.examples.truncate(MAX_EXAMPLES - 1);
            occurrences.examples.insert(index, build_anomaly());
        }
        debug_assert!(occurrences.examples.len() <= MAX_EXAMPLES);
    }

    /// Returns the findings, most severe first.
    pub(super) fn into_findings(self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (index, AnomalyOccurrences { count, examples }) in self.by_kind.into_iter().enumerate()
        {
            let AnomalyDefinition { kind, name, meaning } = ANOMALY_TABLE[index];
            assert_eq!(kind as usize, index, "the table must be in the order of the enum");
            if count > 0 {
                findings.push(Finding { name, meaning, count, examples });
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::{AnomalyCollector, AnomalyKind, MAX_EXAMPLES};
    use crate::checker::Anomaly;
    use crate::history::History;

    #[test]
    fn counts_all_anomalies_and_retains_the_earliest() {
        let history = History::default();
        let mut findings = AnomalyCollector::new(&history);
        for at_ns in (0..1_000).rev() {
            let text = String::new();
            findings.add_at(AnomalyKind::Unseen, at_ns, || Anomaly {
                text,
                key: None,
                at_ns,
                evidence: Vec::new(),
            });
        }
        let [finding] = findings.into_findings().try_into().unwrap();
        assert_eq!(finding.count, 1_000);
        let retained: Vec<_> = finding.examples.iter().map(|example| example.at_ns).collect();
        assert_eq!(retained, (0..MAX_EXAMPLES as u64).collect::<Vec<_>>());
    }
}
