//! A persistent sorted map for millions of entries. Cloning it is cheap; a change to a clone copies
//! only the nodes on its path that other clones share.
//!
//! The map is a B-tree whose nodes allocate exactly the memory that their entries need.
//! `imbl::OrdMap` is not used because its nodes have a fixed size: keys that are inserted in
//! ascending order, like session ids and many host names, leave those nodes half empty, which
//! doubles the memory per entry. In this map, such insertions leave full nodes.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Bound;
use std::slice;
use std::sync::Arc;

/// Maximum number of entries in a B-tree node. Larger nodes save memory, but a change to a node
/// that a clone shares must copy more entries. With 32 instead of 16, a single registration with
/// concurrent readers took 25 % longer, and a registration in a batch 10 % less time.
const NODE_ENTRIES_MAX: usize = 16;

/// Number of entries below which a node is merged with a neighbour, provided that the merged node
/// is at most half full.
const NODE_ENTRIES_MIN: usize = NODE_ENTRIES_MAX / 4;

/// A sorted map with unique keys. See the module documentation.
#[derive(Clone)]
pub struct CompactMap<K, V> {
    root: Node<K, V>,
    len: usize,
}

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Arc<Vec<(K, V)>>),
    /// The children, each with a lower bound of its keys. The bound is above all keys of the
    /// previous child.
    Branch(Arc<Vec<(K, Node<K, V>)>>),
}

/// The result of an insertion into a node.
enum Inserted<K, V> {
    Added,
    Replaced(V),
    /// The node was full and was split. The fields are the lowest key of the new right sibling, and
    /// that sibling, which the parent must insert.
    Split(K, Node<K, V>),
}

impl<K, V> Default for CompactMap<K, V> {
    fn default() -> Self {
        Self { root: Node::Leaf(Arc::default()), len: 0 }
    }
}

impl<K, V> CompactMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns all entries in key order.
    pub fn iter(&self) -> Iter<'_, K, V> {
        let mut iter = Iter { branches: Vec::new(), leaf: [].iter() };
        iter.descend(&self.root);
        iter
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the entries in key order, starting at the lower bound `from`.
    pub fn range_from<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let is_before = |key: &K| match from {
            Bound::Included(from) => key.borrow() < from,
            Bound::Excluded(from) => key.borrow() <= from,
            Bound::Unbounded => false,
        };
        let mut iter = Iter { branches: Vec::new(), leaf: [].iter() };
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    iter.leaf =
                        entries[entries.partition_point(|(key, _)| is_before(key))..].iter();
                    return iter;
                }
                Node::Branch(nodes) => {
                    // Descend into the last child that begins before `from`: the range may start
                    // there.
                    let at = nodes.partition_point(|(low, _)| is_before(low)).saturating_sub(1);
                    iter.branches.push(nodes[at + 1..].iter());
                    node = &nodes[at].1;
                }
            }
        }
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    /// Looks up `key`, and returns the map's own copy of the key together with the value.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    let at = position(entries, key).ok()?;
                    return entries.get(at).map(|(key, value)| (key, value));
                }
                Node::Branch(nodes) => node = &nodes[child_of(nodes, key)].1,
            }
        }
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }
}

impl<K: Ord + Clone, V: Clone> CompactMap<K, V> {
    /// Builds a map from entries with unique keys in rising order. No search is needed, and all
    /// nodes are full but the last of each level.
    pub fn from_sorted(entries: Vec<(K, V)>) -> Self {
        debug_assert!(entries.is_sorted_by(|a, b| a.0 < b.0), "each key once, in order");
        let len = entries.len();
        let mut level: Vec<(K, Node<K, V>)> = nodes_of(entries, Node::Leaf);
        while level.len() > 1 {
            level = nodes_of(level, Node::Branch);
        }
        level.pop().map(|(_, root)| Self { root, len }).unwrap_or_default()
    }

    /// Returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.root.insert(key, value) {
            Inserted::Replaced(old) => return Some(old),
            Inserted::Added => {}
            Inserted::Split(low, right) => {
                let left = std::mem::replace(&mut self.root, Node::Leaf(Arc::default()));
                let first = left.low().unwrap_or(&low).clone();
                self.root = Node::Branch(Arc::new(vec![(first, left), (low, right)]));
            }
        }
        self.len += 1;
        None
    }

    /// Returns a mutable reference to the value. Shared nodes on the path are copied even if the
    /// key does not exist, since checking for the key first would double the cost of the look-up.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    let at = position(entries, key).ok()?;
                    return Arc::make_mut(entries).get_mut(at).map(|(_, value)| value);
                }
                Node::Branch(nodes) => {
                    let at = child_of(nodes, key);
                    node = &mut Arc::make_mut(nodes)[at].1;
                }
            }
        }
    }

    /// Returns the removed value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        // Removing an unknown key must not copy the nodes on its path.
        if !self.contains_key(key) {
            return None;
        }
        let removed = self.root.remove(key);
        self.len -= usize::from(removed.is_some());
        while let Node::Branch(nodes) = &self.root
            && let [(_, only)] = nodes.as_slice()
        {
            self.root = only.clone();
        }
        removed
    }
}

impl<K, V> Node<K, V> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(nodes) => nodes.len(),
        }
    }

    /// Returns a key that is at most the lowest key in this subtree; `None` if the node is empty.
    fn low(&self) -> Option<&K> {
        match self {
            Self::Leaf(entries) => entries.first().map(|(key, _)| key),
            Self::Branch(nodes) => nodes.first().map(|(low, _)| low),
        }
    }
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn insert(&mut self, key: K, value: V) -> Inserted<K, V> {
        match self {
            Self::Leaf(entries) => match position(entries, &key) {
                Ok(at) => {
                    let old = std::mem::replace(&mut Arc::make_mut(entries)[at], (key, value));
                    Inserted::Replaced(old.1)
                }
                Err(at) => match insert_or_split(entries, at, (key, value)) {
                    None => Inserted::Added,
                    Some(right) => Inserted::Split(right[0].0.clone(), Self::Leaf(Arc::new(right))),
                },
            },
            Self::Branch(nodes) => {
                let at = child_of(nodes, &key);
                let (low, child) = &mut Arc::make_mut(nodes)[at];
                // A key below all lower bounds goes into the first child, whose bound must then be
                // lowered.
                if at == 0 && key < *low {
                    *low = key.clone();
                }
                let (low, right) = match child.insert(key, value) {
                    Inserted::Split(low, right) => (low, right),
                    fits @ (Inserted::Added | Inserted::Replaced(_)) => return fits,
                };
                match insert_or_split(nodes, at + 1, (low, right)) {
                    None => Inserted::Added,
                    Some(right) => {
                        Inserted::Split(right[0].0.clone(), Self::Branch(Arc::new(right)))
                    }
                }
            }
        }
    }

    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Leaf(entries) => {
                let at = position(entries, key).ok()?;
                Some(take(entries, at).1)
            }
            Self::Branch(nodes) => {
                let at = child_of(nodes, key);
                let child = &mut Arc::make_mut(nodes)[at].1;
                let removed = child.remove(key);
                match child.len() {
                    0 => drop(take(nodes, at)),
                    1..NODE_ENTRIES_MIN => merge_with_neighbour(nodes, at),
                    _enough => {}
                }
                removed
            }
        }
    }

    /// Appends copies of the entries of `behind`, this node's right sibling.
    fn append(&mut self, behind: &Self) {
        match (self, behind) {
            (Self::Leaf(entries), Self::Leaf(more)) => extend(entries, more),
            (Self::Branch(nodes), Self::Branch(more)) => extend(nodes, more),
            (Self::Leaf(_), Self::Branch(_)) | (Self::Branch(_), Self::Leaf(_)) => {
                debug_assert!(false, "neighbours have one height");
            }
        }
    }
}

/// Builds one level of the B-tree: packs sorted `items` into nodes that are full, except perhaps
/// the last. Returns each node with its lowest key.
fn nodes_of<K: Clone, T, V>(
    items: Vec<(K, T)>,
    node: impl Fn(Arc<Vec<(K, T)>>) -> Node<K, V>,
) -> Vec<(K, Node<K, V>)> {
    let mut nodes = Vec::with_capacity(items.len().div_ceil(NODE_ENTRIES_MAX));
    let mut items = items.into_iter();
    while items.len() > 0 {
        let mut part = Vec::with_capacity(items.len().min(NODE_ENTRIES_MAX));
        part.extend(items.by_ref().take(NODE_ENTRIES_MAX));
        nodes.push((part[0].0.clone(), node(Arc::new(part))));
    }
    nodes
}

fn position<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(known, _)| known.borrow().cmp(key))
}

/// Returns the index of the child whose key range covers `key`. Branches are never empty.
fn child_of<K: Borrow<Q>, V, Q: Ord + ?Sized>(nodes: &[(K, V)], key: &Q) -> usize {
    nodes.partition_point(|(low, _)| low.borrow() <= key).saturating_sub(1)
}

/// Inserts an item into a node. If the node is full, splits it and returns the items for its new
/// right sibling, normally the upper half. If the new item comes last, the sibling gets only that
/// item, so that ascending insertions leave full nodes.
fn insert_or_split<T: Clone>(items: &mut Arc<Vec<T>>, at: usize, item: T) -> Option<Vec<T>> {
    if items.len() < NODE_ENTRIES_MAX {
        insert_exactly(items, at, item);
        return None;
    }
    if at == items.len() {
        return Some(vec![item]);
    }
    let middle = NODE_ENTRIES_MAX / 2;
    let mut right = Arc::new(items[middle..].to_vec());
    shorten(items, middle);
    if at <= middle {
        insert_exactly(items, at, item);
    } else {
        insert_exactly(&mut right, at - middle, item);
    }
    Some(Arc::unwrap_or_clone(right))
}

/// Inserts an item without leaving spare capacity in the vector. If a clone shares the vector,
/// builds the copy with the new item in a single allocation.
fn insert_exactly<T: Clone>(items: &mut Arc<Vec<T>>, at: usize, item: T) {
    if let Some(own) = Arc::get_mut(items) {
        own.reserve_exact(1);
        own.insert(at, item);
        return;
    }
    let mut own = Vec::with_capacity(items.len() + 1);
    own.extend_from_slice(&items[..at]);
    own.push(item);
    own.extend_from_slice(&items[at..]);
    *items = Arc::new(own);
}

fn shorten<T: Clone>(items: &mut Arc<Vec<T>>, len: usize) {
    match Arc::get_mut(items) {
        Some(own) => {
            own.truncate(len);
            own.shrink_to_fit();
        }
        None => *items = Arc::new(items[..len].to_vec()),
    }
}

fn take<T: Clone>(items: &mut Arc<Vec<T>>, at: usize) -> T {
    let own = Arc::make_mut(items);
    let taken = own.remove(at);
    own.shrink_to_fit();
    taken
}

fn extend<T: Clone>(items: &mut Arc<Vec<T>>, more: &[T]) {
    let own = Arc::make_mut(items);
    own.reserve_exact(more.len());
    own.extend_from_slice(more);
}

/// Merges a node that has few entries with a neighbour if the result is at most half full.
fn merge_with_neighbour<K: Ord + Clone, V: Clone>(
    nodes: &mut Arc<Vec<(K, Node<K, V>)>>,
    at: usize,
) {
    let fits = |left: usize| {
        nodes
            .get(left + 1)
            .is_some_and(|right| nodes[left].1.len() + right.1.len() <= NODE_ENTRIES_MAX / 2)
    };
    let left = [at.checked_sub(1), Some(at)].into_iter().flatten().find(|left| fits(*left));
    if let Some(left) = left {
        let (_, right) = take(nodes, left + 1);
        Arc::make_mut(nodes)[left].1.append(&right);
    }
}

/// Iterates over a [`CompactMap`] in key order.
pub struct Iter<'a, K, V> {
    /// The remaining siblings at each level, from the root down.
    branches: Vec<slice::Iter<'a, (K, Node<K, V>)>>,
    leaf: slice::Iter<'a, (K, V)>,
}

impl<'a, K, V> Iter<'a, K, V> {
    /// Continues with the first leaf below a node.
    fn descend(&mut self, mut node: &'a Node<K, V>) {
        loop {
            match node {
                Node::Leaf(entries) => {
                    self.leaf = entries.iter();
                    return;
                }
                Node::Branch(nodes) => {
                    let mut nodes = nodes.iter();
                    let Some((_, first)) = nodes.next() else { return };
                    self.branches.push(nodes);
                    node = first;
                }
            }
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.leaf.next() {
                return Some((key, value));
            }
            match self.branches.last_mut()?.next() {
                Some((_, node)) => self.descend(node),
                None => drop(self.branches.pop()),
            }
        }
    }
}

impl<'a, K, V> IntoIterator for &'a CompactMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for CompactMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for CompactMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    impl<K: Ord, V> Node<K, V> {
        /// Checks the order and the node sizes; returns the height.
        fn check(&self, above: Option<&K>, below: Option<&K>, is_root: bool) -> usize {
            assert!(self.len() <= NODE_ENTRIES_MAX && (is_root || self.len() > 0));
            let within = |key: &K| {
                above.is_none_or(|above| above <= key) && below.is_none_or(|below| key < below)
            };
            match self {
                Node::Leaf(entries) => {
                    assert!(entries.is_sorted_by(|a, b| a.0 < b.0));
                    assert!(entries.iter().all(|(key, _)| within(key)));
                    assert_eq!(entries.capacity(), entries.len(), "spare capacity");
                    0
                }
                Node::Branch(nodes) => {
                    assert!(nodes.is_sorted_by(|a, b| a.0 < b.0));
                    let heights = nodes.iter().enumerate().map(|(at, (low, node))| {
                        assert!(within(low));
                        node.check(
                            Some(low),
                            nodes.get(at + 1).map(|(low, _)| low).or(below),
                            false,
                        )
                    });
                    let heights: Vec<_> = heights.collect();
                    assert!(heights.iter().all(|height| *height == heights[0]));
                    heights[0] + 1
                }
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Action {
        Insert(u16, u8),
        Change(u16, u8),
        /// Inserts many keys in ascending order, like new session ids.
        Append(u16),
        Remove(u16),
        /// Removes many consecutive keys, like the removal of a session's instances.
        RemoveFrom(u16),
        /// Keeps a clone, to be checked at the end.
        Hold,
    }

    fn action() -> impl Strategy<Value = Action> {
        prop_oneof![
            4 => (0..2_000_u16, any::<u8>()).prop_map(|(key, value)| Action::Insert(key, value)),
            2 => (0..2_000_u16, any::<u8>()).prop_map(|(key, value)| Action::Change(key, value)),
            1 => (0..2_000_u16).prop_map(Action::Append),
            3 => (0..2_000_u16).prop_map(Action::Remove),
            1 => (0..2_000_u16).prop_map(Action::RemoveFrom),
            1 => Just(Action::Hold),
        ]
    }

    fn apply_action(action: &Action, map: &mut CompactMap<u16, u8>, model: &mut BTreeMap<u16, u8>) {
        match *action {
            Action::Insert(key, value) => {
                assert_eq!(map.insert(key, value), model.insert(key, value));
            }
            Action::Change(key, value) => {
                let (known, modelled) = (map.get_mut(&key), model.get_mut(&key));
                assert_eq!(known, modelled);
                known.into_iter().chain(modelled).for_each(|known| *known = value);
            }
            Action::Append(from) => {
                for key in from..from + 100 {
                    assert_eq!(map.insert(key, 0), model.insert(key, 0));
                }
            }
            Action::Remove(key) => assert_eq!(map.remove(&key), model.remove(&key)),
            Action::RemoveFrom(from) => {
                for key in from..from + 70 {
                    assert_eq!(map.remove(&key), model.remove(&key));
                }
            }
            Action::Hold => {}
        }
    }

    proptest! {
        #[test]
        fn it_behaves_as_a_btree_map_and_clones_are_independent(
            actions in proptest::collection::vec(action(), 1..120),
            asked in proptest::collection::vec(0..2_200_u16, 8),
        ) {
            let (mut map, mut model) = (CompactMap::default(), BTreeMap::new());
            let mut held = Vec::new();
            for action in &actions {
                apply_action(action, &mut map, &mut model);
                if matches!(action, Action::Hold) {
                    held.push((map.clone(), model.clone()));
                }
            }
            held.push((map, model));
            for (map, model) in &held {
                map.root.check(None, None, true);
                prop_assert_eq!(map.len(), model.len());
                prop_assert!(map.iter().eq(model.iter()));
                for key in &asked {
                    prop_assert_eq!(map.get(key), model.get(key));
                    for bound in [Bound::Included(key), Bound::Excluded(key)] {
                        let wanted = model.range((bound, Bound::Unbounded));
                        prop_assert!(map.range_from(bound).eq(wanted));
                    }
                }
            }
        }
    }

    #[test]
    fn keys_in_rising_order_fill_their_nodes() {
        let entries = NODE_ENTRIES_MAX as u64 * 1_000;
        let map: CompactMap<u64, ()> = (0..entries).map(|key| (key, ())).collect();
        assert_eq!(nodes_by_height(&map)[0], 1_000);
    }

    /// Returns the number of nodes per level, leaves first.
    fn nodes_by_height<K, V>(map: &CompactMap<K, V>) -> Vec<usize> {
        let mut heights = Vec::new();
        let mut nodes = vec![&map.root];
        while !nodes.is_empty() {
            heights.push(nodes.len());
            let below = nodes.into_iter().flat_map(|node| match node {
                Node::Leaf(_) => [].iter(),
                Node::Branch(below) => below.iter(),
            });
            nodes = below.map(|(_, node)| node).collect();
        }
        heights.reverse();
        heights
    }

    /// Returns the minimum number of B-tree nodes on each level, leaves first, for `len` entries.
    fn nodes_needed(len: usize) -> Vec<usize> {
        let height = |below: &usize| (*below > 1).then(|| below.div_ceil(NODE_ENTRIES_MAX));
        std::iter::successors(Some(len.div_ceil(NODE_ENTRIES_MAX).max(1)), height).collect()
    }

    proptest! {
        /// A map built by `from_sorted` must equal one built by insertions, also after changes.
        #[test]
        fn building_from_sorted_entries_equals_inserting_each(
            keys in proptest::collection::btree_set(0..2_200_u16, 0..1_500),
            actions in proptest::collection::vec(action(), 0..40),
        ) {
            let mut model: BTreeMap<u16, u8> = keys.into_iter().map(|key| (key, key as u8)).collect();
            let mut map = CompactMap::from_sorted(model.clone().into_iter().collect());
            map.root.check(None, None, true);
            prop_assert_eq!(nodes_by_height(&map), nodes_needed(model.len()));
            prop_assert!(map.iter().eq(model.iter()));
            for action in &actions {
                apply_action(action, &mut map, &mut model);
            }
            map.root.check(None, None, true);
            prop_assert_eq!(map.len(), model.len());
            prop_assert!(map.iter().eq(model.iter()));
        }
    }
}
