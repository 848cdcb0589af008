//! Values that may be longer than a register of the journal holds. What is left over goes on in further registers. If a value changes
//! while an earlier change is on its way into a shared journal, a part may stay behind there, which nobody reads.

use std::borrow::Cow;

use straum::{Command, MAX_VALUE_BYTES, Refused};

use crate::journal::Journal;
use crate::metadata::registers::{CommandSink, REST_PREFIX};

/// The name of the register with a part of a value. The first part has the value's own name.
fn register(name: &str, part: usize) -> String {
    if part == 0 { name.to_owned() } else { format!("{REST_PREFIX}{part}/{name}") }
}

/// The parts of a value. Only the last one is shorter than a register allows, or empty.
fn parts(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let end = |part: usize| value.len().min(part * MAX_VALUE_BYTES);
    (0..=value.len() / MAX_VALUE_BYTES).map(move |part| &value[end(part)..end(part + 1)])
}

/// Writes a value, or removes it, as a whole or not at all.
///
/// # Errors
/// [`Refused`]. Nothing has changed.
pub(super) fn put(journal: &mut Journal, name: &str, value: Option<&[u8]>) -> Result<(), Refused> {
    let parts: Vec<_> = value.into_iter().flat_map(parts).collect();
    let new = parts.len().max(1);
    let old = (new..).take_while(|part| journal.register(&register(name, *part)).is_some());
    let registers: Vec<_> = (0..new).chain(old).map(|part| register(name, part)).collect();
    let set = registers.iter().enumerate().map(|(part, name)| {
        let value = parts.get(part).copied();
        Command::Set { name, value, if_version: None }
    });
    journal.change(&set.collect::<Vec<_>>())
}

/// All values whose names begin with a prefix.
pub(super) fn all<'a>(
    journal: &'a Journal,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, Cow<'a, [u8]>)> {
    let firsts = journal.registers(prefix).filter(|(name, _, _)| !name.starts_with(REST_PREFIX));
    firsts.map(move |(name, _, first)| (name, whole(journal, name, first)))
}

fn whole<'a>(journal: &'a Journal, name: &str, first: &'a [u8]) -> Cow<'a, [u8]> {
    let mut value = Cow::Borrowed(first);
    let mut last = first;
    for part in 1.. {
        if last.len() < MAX_VALUE_BYTES {
            break;
        }
        let Some((_, next)) = journal.register(&register(name, part)) else { break };
        value.to_mut().extend_from_slice(next);
        last = next;
    }
    value
}

#[cfg(test)]
mod tests {
    use straum::Engine;

    use super::*;

    #[test]
    fn a_value_of_any_length_is_found_again_and_leaves_nothing_behind() {
        let mut journal = Journal::from(Engine::in_memory());
        put(&mut journal, "member/b", Some(b"another")).unwrap();
        let lengths = [3 * MAX_VALUE_BYTES, 5, MAX_VALUE_BYTES, 2 * MAX_VALUE_BYTES + 1, 0];
        for (fill, length) in (b'a'..).zip(lengths) {
            let value = vec![fill; length];
            put(&mut journal, "member/a", Some(&value)).unwrap();
            let found: Vec<_> = all(&journal, "member/").collect();
            assert!(found == [("member/a", value.into()), ("member/b", b"another".into())]);
            assert_eq!(journal.registers("").count(), 2 + length / MAX_VALUE_BYTES);
        }
        put(&mut journal, "member/a", Some(&vec![0; 2 * MAX_VALUE_BYTES])).unwrap();
        put(&mut journal, "member/a", None).unwrap();
        assert_eq!(journal.registers("").count(), 1);
    }
}
