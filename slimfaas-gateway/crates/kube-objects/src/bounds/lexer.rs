//! Follows the strings and brackets of JSON that arrives in pieces. Pure.

/// Finds the *marks* of JSON: the brackets, commas and colons outside of strings.
#[derive(Default)]
pub(super) struct Lexer {
    /// Number of open arrays and objects.
    pub(super) depth: usize,
    pub(super) last_mark: u8,
    position: LexerPosition,
}

#[derive(Clone, Copy, Default)]
enum LexerPosition {
    #[default]
    Outside,
    InString,
    AfterBackslash,
}

impl Lexer {
    /// Removes the bytes up to and including the next mark from `input`, or else all of them.
    pub(super) fn take_run<'a>(&mut self, input: &mut &'a [u8]) -> (&'a [u8], Option<u8>) {
        use LexerPosition::{AfterBackslash, InString, Outside};

        let mut rest = *input;
        let mut position = self.position;
        let mut mark = None;
        while let [byte, tail @ ..] = rest {
            rest = tail;
            match (position, *byte) {
                (InString, b'"') => position = Outside,
                (InString, b'\\') => position = AfterBackslash,
                (Outside, b'"') | (AfterBackslash, _) => position = InString,
                (Outside, b'{' | b'[' | b'}' | b']' | b',' | b':') => {
                    mark = Some(*byte);
                    break;
                }
                _ => {}
            }
        }

        self.position = position;
        self.last_mark = mark.unwrap_or(self.last_mark);
        match mark {
            Some(b'{' | b'[') => self.depth += 1,
            Some(b'}' | b']') => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }

        let run = &input[..input.len() - rest.len()];
        *input = rest;
        (run, mark)
    }
}
