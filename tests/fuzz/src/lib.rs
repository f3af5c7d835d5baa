//! Properties of the gateway's parsers that must hold for any input.
//!
//! Each module has a function `check`, which panics if its property is violated and returns `None`
//! if the parser rejects the input. The tests below replay `corpus/` and a fixed series of
//! mutations of it. `cargo xtask test --soak` runs the same checks under libFuzzer; add every input
//! that it finds to the corpus.

pub mod annotations;
pub mod kafka_records;
pub mod log_records;
pub mod objects;
pub mod paths;
pub mod triggers;

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::path::Path;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    const MUTATIONS: usize = 4_000;

    fn replay(target: &str, check: fn(&[u8]) -> Option<()>) {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("corpus")
            .join(target);
        let files = std::fs::read_dir(dir).unwrap();
        let mut corpus: Vec<Vec<u8>> = files
            .map(|file| std::fs::read(file.unwrap().path()).unwrap())
            .collect();
        corpus.sort();

        let mut rng = StdRng::seed_from_u64(0);
        let inputs = corpus
            .iter()
            .cloned()
            .chain((0..MUTATIONS).map(|_| mutate(&corpus, &mut rng)));
        let accepted = inputs.filter_map(|input| {
            std::panic::catch_unwind(|| check(&input))
                .unwrap_or_else(|_| panic!("input: {}", input.escape_ascii()))
        });

        assert!(
            accepted.count() > MUTATIONS / 100,
            "too few inputs reach the assertions: update the corpus"
        );
    }

    /// Returns an input of the corpus in which a few bytes are replaced by a random byte or a part
    /// of another input.
    fn mutate(corpus: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
        let (input, removed) = pick(corpus, rng, 3);
        let (donor, donated) = pick(corpus, rng, 32);
        let byte = [rng.random_range(0..=u8::MAX)];

        let inserted = if rng.random_bool(0.5) {
            &byte
        } else {
            &donor[donated]
        };
        [&input[..removed.start], inserted, &input[removed.end..]].concat()
    }

    /// Picks an input, and a range of at most `longest` bytes in it.
    fn pick<'a>(
        corpus: &'a [Vec<u8>],
        rng: &mut StdRng,
        longest: usize,
    ) -> (&'a [u8], Range<usize>) {
        let input = &corpus[rng.random_range(0..corpus.len())];
        let start = rng.random_range(0..=input.len());
        let end = input.len().min(start + rng.random_range(0..=longest));
        (input, start..end)
    }

    macro_rules! replay {
        ($($target:ident),*) => {$(
            #[test]
            fn $target() {
                replay(stringify!($target), super::$target::check);
            }
        )*};
    }

    replay!(annotations, kafka_records, log_records, paths, triggers);
}
