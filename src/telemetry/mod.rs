//! Metrics: the catalog of all of them, the recorder that stores them, and the limits on their labels.

pub mod catalog;
mod operation;

pub use operation::Operation;
