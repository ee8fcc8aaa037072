//! The keys of the document, each stored once: ten thousand machines have the same ten fields.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Numbers for texts. A number is free again when nothing uses it.
#[derive(Debug, Default)]
pub(super) struct StringInterner {
    numbers: BTreeMap<Arc<str>, u32>,
    /// By number: the text, and how often it is used.
    texts: Vec<(Arc<str>, u32)>,
    free: Vec<u32>,
}

impl StringInterner {
    pub(super) fn find(&self, text: &str) -> Option<u32> {
        self.numbers.get(text).copied()
    }

    pub(super) fn text(&self, number: u32) -> &str {
        self.texts.get(number as usize).map_or("", |(text, _)| text)
    }

    /// The number of `text`, which is used once more.
    pub(super) fn take(&mut self, text: &str) -> u32 {
        let known = self.find(text);
        let next = u32::try_from(self.texts.len()).unwrap_or(u32::MAX);
        let number = known.or_else(|| self.free.pop()).unwrap_or(next);
        if known.is_none() {
            let text: Arc<str> = text.into();
            self.numbers.insert(Arc::clone(&text), number);
            match self.texts.get_mut(number as usize) {
                Some(place) => *place = (text, 0),
                None => self.texts.push((text, 0)),
            }
        }
        if let Some((_, uses)) = self.texts.get_mut(number as usize) {
            *uses += 1;
        }
        number
    }

    /// One use of `number` has ended.
    pub(super) fn release(&mut self, number: u32) {
        let Some((text, uses)) = self.texts.get_mut(number as usize) else { return };
        *uses -= 1;
        if *uses == 0 {
            self.numbers.remove(text);
            *text = Arc::default();
            self.free.push(number);
        }
    }
}
