//! Where both runtimes cut a line of a log that has no end.

/// A longer line becomes several. Escaped as JSON it may be six times as long, and members accept 1 MiB.
pub(crate) const LINE_LENGTH_MAX: usize = 128 * 1024;

/// Takes the first part off a line that is too long. It never cuts a UTF-8 character in two.
pub(crate) fn take_overlong(line: &mut Vec<u8>) -> Option<Vec<u8>> {
    if line.len() <= LINE_LENGTH_MAX {
        return None;
    }
    // A character has at most three bytes of the form 10xxxxxx after its first.
    let end = (LINE_LENGTH_MAX - 3..=LINE_LENGTH_MAX).rfind(|at| line[*at] & 0xC0 != 0x80);
    let rest = line.split_off(end.unwrap_or(LINE_LENGTH_MAX));
    Some(std::mem::replace(line, rest))
}
