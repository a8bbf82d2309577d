//! Vector that grows without moving its items.
//!
//! The lease table uses it to avoid pauses. The table's parts fill evenly, so plain vectors would
//! all reallocate at about the same time, and copy 50 MB at a million sessions. When this vector
//! grows, it copies only one pointer per chunk.

use std::ops::{Index, IndexMut};

/// Vector that stores its items in separately allocated chunks of `CHUNK` items.
#[derive(Debug)]
pub struct StableVec<T, const CHUNK: usize> {
    /// All chunks but the last are full.
    chunks: Vec<Vec<T>>,
    /// Total number of items. Computing it from `chunks` would cost another memory access.
    len: usize,
}

impl<T, const CHUNK: usize> Default for StableVec<T, CHUNK> {
    fn default() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }
}

impl<T, const CHUNK: usize> StableVec<T, CHUNK> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn get(&self, at: usize) -> Option<&T> {
        self.chunks.get(at / CHUNK)?.get(at % CHUNK)
    }

    pub fn push(&mut self, item: T) {
        self.len += 1;
        match self.chunks.last_mut().filter(|last| last.len() < CHUNK) {
            Some(last) => last.push(item),
            None => {
                let mut chunk = Vec::with_capacity(CHUNK);
                chunk.push(item);
                self.chunks.push(chunk);
            }
        }
    }

    /// Returns the allocated memory in bytes.
    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        let items = self.chunks.iter().map(|chunk| chunk.capacity() * size_of::<T>());
        items.sum::<usize>() + self.chunks.capacity() * size_of::<Vec<T>>()
    }
}

/// Panics if the index is out of bounds, as a vector does.
impl<T, const CHUNK: usize> Index<usize> for StableVec<T, CHUNK> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        &self.chunks[at / CHUNK][at % CHUNK]
    }
}

impl<T, const CHUNK: usize> IndexMut<usize> for StableVec<T, CHUNK> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.chunks[at / CHUNK][at % CHUNK]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_like_a_vector_and_never_moves_its_items() {
        const CHUNK: usize = 16;
        let mut items = StableVec::<_, CHUNK>::default();
        let mut positions = Vec::new();
        for number in 0..3 * CHUNK + 1 {
            assert_eq!((items.len(), items.get(number)), (number, None));
            items.push(number);
            positions.push(&raw const items[number]);
        }
        items[CHUNK] += 1_000;
        for (number, position) in positions.into_iter().enumerate() {
            let item = if number == CHUNK { number + 1_000 } else { number };
            assert_eq!((items.get(number), items[number]), (Some(&item), item));
            assert!(std::ptr::eq(position, &items[number]), "{number} was moved");
        }
        assert_eq!(items.get(items.len()), None);
    }
}
