//! Sets of numbered items, and an index that finds items by their tags.
//!
//! A mesh has callers times ports possible calls. Sets of bits keep the work for them far below the time that reading the files takes.
use std::collections::HashMap;

pub(super) use fixedbitset::FixedBitSet as Set;

/// The number of items above which a tag's set is stored, and not built for each lookup.
const MANY: usize = 64;

/// Returns the set of `items`, which are all below `len`.
pub(super) fn set_of(len: usize, items: impl IntoIterator<Item = usize>) -> Set {
    let mut set = Set::with_capacity(len);
    set.extend(items);
    set
}

pub(super) fn complement(mut set: Set) -> Set {
    set.toggle_range(..);
    set
}

pub(super) fn without(set: &Set, other: &Set) -> Set {
    let mut rest = set.clone();
    rest.difference_with(other);
    rest
}

#[derive(Default)]
struct Items {
    list: Vec<usize>,
    set: Option<Set>,
}

impl Items {
    fn push(&mut self, item: usize, len: usize) {
        match &mut self.set {
            Some(set) => set.insert(item),
            None if self.list.len() < MANY => self.list.push(item),
            None => self.set = Some(set_of(len, self.list.drain(..).chain([item]))),
        }
    }
}

/// Finds items by tag. An item may have several values for a key.
pub(super) struct Index {
    len: usize,
    /// For each key, the items that have it, and the items by value.
    keys: HashMap<String, (Items, HashMap<String, Items>)>,
}

impl Index {
    pub fn new(len: usize) -> Self {
        Self { len, keys: HashMap::new() }
    }

    pub fn add(&mut self, item: usize, key: &str, value: &str) {
        let (all, values) = self.keys.entry(key.to_owned()).or_default();
        all.push(item, self.len);
        values.entry(value.to_owned()).or_default().push(item, self.len);
    }

    pub fn none(&self) -> Set {
        Set::with_capacity(self.len)
    }

    pub fn all(&self) -> Set {
        complement(self.none())
    }

    pub fn with(&self, key: &str, value: &str) -> Set {
        self.set(self.keys.get(key).and_then(|(_, values)| values.get(value)))
    }

    pub fn with_key(&self, key: &str) -> Set {
        self.set(self.keys.get(key).map(|(all, _)| all))
    }

    /// Returns the items that have this value, or lack the key.
    pub fn compatible(&self, key: &str, value: &str) -> Set {
        &complement(self.with_key(key)) | &self.with(key, value)
    }

    /// Returns the items that have all these labels. A missing label counts as an empty value, in Kuma and in Ursa.
    pub fn with_labels<'a>(&self, labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Set {
        let mut found = self.all();
        for (key, value) in labels {
            found &= if value.is_empty() {
                self.compatible(key, value)
            } else {
                self.with(key, value)
            };
        }
        found
    }

    fn set(&self, items: Option<&Items>) -> Set {
        match items {
            Some(Items { set: Some(set), .. }) => set.clone(),
            Some(Items { list, .. }) => set_of(self.len, list.iter().copied()),
            None => self.none(),
        }
    }
}
