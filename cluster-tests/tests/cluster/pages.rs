//! Reads the commands from a page of the documentation, so that a test can run them.

use std::fmt::Debug;

/// A Markdown text whose sections contain steps.
pub struct Page<T> {
    pub text: &'static str,
    /// Returns the steps in the text of one section.
    pub parse: fn(&'static str) -> Vec<T>,
}

impl<T: Debug> Page<T> {
    /// Returns the titles of the sections that have steps.
    pub fn titles(&self) -> Vec<&'static str> {
        self.sections()
            .filter(|&(_, text)| !(self.parse)(text).is_empty())
            .map(|(title, _)| title)
            .collect()
    }

    /// Returns the steps of a section. Fails unless the caller expects all of them.
    pub fn section<const N: usize>(&self, title: &str) -> [T; N] {
        let (_, text) = self
            .sections()
            .find(|(found, _)| *found == title)
            .expect("the section exists");
        (self.parse)(text)
            .try_into()
            .unwrap_or_else(|steps| panic!("the test does not run all of {steps:#?}"))
    }

    fn sections(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.text
            .split("\n## ")
            .skip(1)
            .filter_map(|text| text.split_once('\n'))
    }
}
