//! Values that may exceed the size limit of a register, and then continue in further registers. If
//! a value changes while an earlier change is still being proposed, an orphaned part may remain,
//! which is never read.

use std::borrow::Cow;

use straum_engine::{Command, Engine, MAX_VALUE_BYTES, WriteBatch};

use crate::metadata::registers::REST_PREFIX;

/// The name of the register with a part of a value. The first part has the value's own name.
fn register(name: &str, part: usize) -> String {
    if part == 0 { name.to_owned() } else { format!("{REST_PREFIX}{part}/{name}") }
}

/// The parts of a value. Only the last one is shorter than the limit; it may be empty.
fn parts(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let end = |part: usize| value.len().min(part * MAX_VALUE_BYTES);
    (0..=value.len() / MAX_VALUE_BYTES).map(move |part| &value[end(part)..end(part + 1)])
}

/// Adds the commands that write a value, or delete it.
pub(super) fn put(batch: &mut WriteBatch, engine: &Engine, name: &str, value: Option<&[u8]>) {
    let parts: Vec<_> = value.into_iter().flat_map(parts).collect();
    let new = parts.len().max(1);
    let old = (new..).take_while(|part| engine.register(&register(name, *part)).is_some());
    for part in (0..new).chain(old) {
        batch.push(&Command::Set { name: &register(name, part), value: parts.get(part).copied() });
    }
}

/// All values whose names begin with a prefix.
pub(super) fn all<'a>(
    engine: &'a Engine,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, Cow<'a, [u8]>)> {
    let firsts = engine.registers(prefix).filter(|(name, _, _)| !name.starts_with(REST_PREFIX));
    firsts.map(move |(name, _, first)| (name, whole(engine, name, first)))
}

fn whole<'a>(engine: &'a Engine, name: &str, first: &'a [u8]) -> Cow<'a, [u8]> {
    let mut value = Cow::Borrowed(first);
    let mut last = first;
    for part in 1.. {
        if last.len() < MAX_VALUE_BYTES {
            break;
        }
        let Some((_, next)) = engine.register(&register(name, part)) else { break };
        value.to_mut().extend_from_slice(next);
        last = next;
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(engine: &mut Engine, name: &str, value: Option<&[u8]>) {
        let mut batch = WriteBatch::default();
        put(&mut batch, engine, name, value);
        engine.write(&batch).unwrap();
    }

    #[test]
    fn a_value_of_any_length_is_found_again_and_leaves_nothing_behind() {
        let mut engine = Engine::in_memory();
        write(&mut engine, "member/b", Some(b"another"));
        let lengths = [3 * MAX_VALUE_BYTES, 5, MAX_VALUE_BYTES, 2 * MAX_VALUE_BYTES + 1, 0];
        for (fill, length) in (b'a'..).zip(lengths) {
            let value = vec![fill; length];
            write(&mut engine, "member/a", Some(&value));
            let found: Vec<_> = all(&engine, "member/").collect();
            assert!(found == [("member/a", value.into()), ("member/b", b"another".into())]);
            assert_eq!(engine.registers("").count(), 2 + length / MAX_VALUE_BYTES);
        }
        write(&mut engine, "member/a", Some(&vec![0; 2 * MAX_VALUE_BYTES]));
        write(&mut engine, "member/a", None);
        assert_eq!(engine.registers("").count(), 1);
    }
}
