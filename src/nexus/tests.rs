//! Tests of the conversions, including round trips between the caller's and the handler's side.
