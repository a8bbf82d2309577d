//! Reproducible random choices: the seed is printed, and `ROSTER_TEST_SEED` sets it.

/// A small random number generator (splitmix64), good enough for the random choices of tests.
#[derive(Clone, Debug)]
pub struct Seed(u64);

impl Seed {
    /// Creates a generator from `ROSTER_TEST_SEED`, or from a random seed if that is unset, and
    /// prints the seed. In a simulation, the seed is derived from the simulation's seed instead.
    pub fn from_env(test: &str) -> Self {
        if simulator::is_running() {
            return Self(fastrand::u64(..));
        }
        let seed = simulator::given_seed().unwrap_or_else(|| fastrand::u64(..));
        println!("{test}: ROSTER_TEST_SEED={seed}");
        Self(seed)
    }

    /// Returns an independent generator for another task.
    pub fn split(&mut self) -> Self {
        Self(self.draw())
    }

    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        (self.draw() % limit.max(1) as u64) as usize
    }
}
