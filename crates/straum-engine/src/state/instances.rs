//! The instances of replicas of a shared journal: which of their batches have taken effect, and which objects these
//! refer to.

use std::collections::{BTreeMap, HashMap};

/// The number of instances that are remembered: those that had an effect last. A batch of an older one would take effect
/// again if it came again after so many others. There may be more while the objects of some are in no segment.
pub(crate) const MOST_INSTANCES: usize = 4096;

/// The number of a batch that ends its instance: no other batch of it takes effect.
pub(crate) const LAST_BATCH: u64 = u64::MAX;

/// One instance of a replica, from its start to its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) id: u64,
    /// The last batch that has taken effect. Invariant: all batches before it have, too, or never will.
    pub(crate) last_batch: u64,
    /// The last object that was referred to, 0 if there is none. Objects are referred to in their order.
    pub(crate) last_object: u64,
    /// The first object that was referred to since the state was frozen, 0 if there is none.
    pub(crate) first_object: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Instances {
    /// All instances by their ids, each with the number of its last effect.
    known: HashMap<u64, (Instance, u64)>,
    /// The ids by the numbers of the last effects. Invariant: the same instances as in `known`.
    by_effect: BTreeMap<u64, u64>,
    /// The number of batches that have taken effect.
    effects: u64,
    /// The instances as of the last freeze, in the order of their last effects.
    pub(crate) frozen: Vec<Instance>,
}

impl Instances {
    pub(crate) fn get(&self, id: u64) -> Option<&Instance> {
        self.known.get(&id).map(|(instance, _)| instance)
    }

    /// All instances, in the order of their last effects.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Instance> {
        self.by_effect.values().filter_map(|id| self.get(*id))
    }

    /// Whether a batch has taken effect, or never will.
    pub(crate) fn has(&self, id: u64, batch: u64) -> bool {
        self.get(id).is_some_and(|instance| instance.last_batch >= batch)
    }

    /// Notes that a batch takes effect. It refers to the objects from the first to the last of `data`, if there are
    /// any, perhaps not to all between them.
    pub(crate) fn note(&mut self, id: u64, batch: u64, data: Option<(u64, u64)>) {
        let mut instance = self.get(id).copied().unwrap_or(Instance { id, ..Instance::default() });
        instance.last_batch = batch;
        if let Some((first, last)) = data {
            instance.first_object =
                if instance.first_object == 0 { first } else { instance.first_object };
            instance.last_object = last;
        }
        self.restore(instance);
        self.forget_oldest();
    }

    pub(crate) fn restore(&mut self, instance: Instance) {
        self.effects += 1;
        if let Some((_, effect)) = self.known.insert(instance.id, (instance, self.effects)) {
            self.by_effect.remove(&effect);
        }
        self.by_effect.insert(self.effects, instance.id);
    }

    /// Forgets the oldest instances if there are too many, but none whose objects are in no segment: nothing else tells
    /// that these are needed.
    fn forget_oldest(&mut self) {
        while self.known.len() > MOST_INSTANCES {
            let is_in_segments =
                |id| self.get(id).is_none_or(|instance| instance.first_object == 0);
            let oldest = self.by_effect.iter().find(|(_, id)| is_in_segments(**id));
            let Some((effect, id)) = oldest.map(|(effect, id)| (*effect, *id)) else { break };
            self.by_effect.remove(&effect);
            self.known.remove(&id);
        }
    }

    /// Freezes the instances, to be written out.
    pub(crate) fn freeze(&mut self) {
        self.frozen = self.all().copied().collect();
        for (instance, _) in self.known.values_mut() {
            instance.first_object = 0;
        }
        self.forget_oldest();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_more_lives_than_are_known_those_are_forgotten_that_did_nothing_for_longest() {
        let mut instances = Instances::default();
        for id in 0..=MOST_INSTANCES as u64 {
            instances.note(id, 1, None);
            instances.note(0, id + 2, None); // This one goes on.
        }
        assert!(instances.has(0, 5) && !instances.has(1, 1) && instances.has(2, 1));
        assert_eq!(
            (instances.known.len(), instances.by_effect.len()),
            (MOST_INSTANCES, MOST_INSTANCES)
        );
    }

    #[test]
    fn an_instance_whose_objects_are_in_no_segment_is_not_forgotten() {
        let mut instances = Instances::default();
        instances.note(0, 1, Some((1, 1)));
        (1..=MOST_INSTANCES as u64).for_each(|id| instances.note(id, 1, None));
        assert_eq!([0, 1, 2].map(|id| instances.get(id).is_some()), [true, false, true]);
        instances.note(1, 1, Some((1, 1)));
        instances.freeze();
        assert_eq!(instances.known.len(), MOST_INSTANCES);
        instances.note(MOST_INSTANCES as u64 + 1, 1, None);
        assert!(instances.get(0).is_none());
    }

    #[test]
    fn objects_are_those_that_were_referred_to_since_the_state_was_frozen() {
        let mut instances = Instances::default();
        instances.note(7, 1, Some((3, 4)));
        instances.note(7, 2, None);
        instances.note(7, 3, Some((5, 5)));
        instances.freeze();
        instances.note(7, 4, None);
        assert_eq!(
            instances.frozen,
            [Instance { id: 7, last_batch: 3, last_object: 5, first_object: 3 }]
        );
        assert_eq!(
            instances.get(7),
            Some(&Instance { id: 7, last_batch: 4, last_object: 5, first_object: 0 })
        );
        instances.note(7, 5, Some((6, 7)));
        assert_eq!(
            instances.get(7),
            Some(&Instance { id: 7, last_batch: 5, last_object: 7, first_object: 6 })
        );
    }
}
