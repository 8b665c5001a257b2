//! Prints the summary of a run, and decides whether the run has passed.

use anyhow::{Result, ensure};

use crate::declaration::Tier;
use crate::records::{Outcome, Record};
use crate::run::{Run, SEED_VARIABLE};
use crate::selection::Selection;

const COSTLIEST_SHOWN: usize = 20;
const ERRORS_SHOWN: usize = 4;
const LINES_PER_ERROR: usize = 25;
const COLUMNS_SHOWN: usize = 300;

/// Fails unless the run has passed. The failures are printed last, because CI may keep only the end of the output.
pub fn finish(run: &Run) -> Result<()> {
    let mut records = run.records.outcomes()?;
    records.retain(|record| record.outcome != Outcome::SuiteFinished);
    records.extend(unmatched_parts(&run.selection, &records));

    print_costs(run)?;
    for failure in with_outcome(&records, Outcome::Failed) {
        // A Python test has no log of its own. Its suite has one, and has failed too.
        if let Ok(log) = run.records.read_log(&failure.name) {
            eprintln!("\n== failure, from {}", run.records.log_file(&failure.name).display());
            for line in excerpt(&log) {
                eprintln!("{line:.COLUMNS_SHOWN$}");
            }
        }
    }
    print_list(&records, Outcome::Skipped);
    print_list(&records, Outcome::Failed);

    let totals = [Outcome::Passed, Outcome::Failed, Outcome::Skipped]
        .map(|outcome| format!("{} {}", with_outcome(&records, outcome).len(), outcome.word()));
    eprintln!("\ntook {}, with {SEED_VARIABLE}={}", run.elapsed(), run.seed);
    eprintln!("{}", totals.join(", "));
    print_omitted_tiers(&run.selection);

    check_passed(&records)?;
    if run.options.no_skips {
        check_no_skips(&records)?;
    }
    Ok(())
}

/// Returns a failure for each named part in which no test ran, so that a misspelled filter does not look like a pass.
fn unmatched_parts(selection: &Selection, records: &[Record]) -> Vec<Record> {
    // The tests of a part may all be in other shards.
    if selection.shard.count > 1 {
        return Vec::new();
    }
    let mut failures = Vec::new();
    for named in &selection.parts {
        let is_match = |record: &Record| {
            record.part == named.part.name && (named.part.has_quick_tests() || record.name.contains(&named.filter))
        };
        if !records.iter().any(is_match) {
            failures.push(Record {
                outcome: Outcome::Failed,
                part: named.part.name.into(),
                name: named.to_string(),
                reason: "no test of the selected tiers matches it".into(),
            });
        }
    }
    failures
}

fn check_passed(records: &[Record]) -> Result<()> {
    ensure!(!records.is_empty(), "no test was run");
    ensure!(with_outcome(records, Outcome::Failed).is_empty(), "tests have failed");
    Ok(())
}

fn check_no_skips(records: &[Record]) -> Result<()> {
    let skipped = with_outcome(records, Outcome::Skipped);
    ensure!(skipped.is_empty(), "tests were skipped, and --no-skips was given");
    Ok(())
}

fn with_outcome(records: &[Record], outcome: Outcome) -> Vec<&Record> {
    records.iter().filter(|record| record.outcome == outcome).collect()
}

fn print_costs(run: &Run) -> Result<()> {
    let mut costs = run.records.costs()?;
    costs.sort_by(|left, right| right.cpu_seconds.total_cmp(&left.cpu_seconds));

    run.announce("the costliest items");
    eprintln!("CPU s  wall s");
    for cost in costs.iter().take(COSTLIEST_SHOWN) {
        eprintln!("{:5.0}  {:6.0}  {}", cost.cpu_seconds, cost.elapsed_seconds, cost.name);
    }
    let total: f64 = costs.iter().map(|cost| cost.cpu_seconds).sum();
    eprintln!("{total:5.0}          all {} items", costs.len());
    Ok(())
}

/// Returns the lines that follow the first errors of Rust, pytest or a compiler, or else the end of the log.
fn excerpt(log: &str) -> Vec<&str> {
    let mut lines = log.lines();
    let mut shown = Vec::new();
    for _ in 0..ERRORS_SHOWN {
        shown.extend(lines.find(|line| is_error(line)));
        shown.extend(lines.by_ref().take(LINES_PER_ERROR));
    }

    if shown.is_empty() {
        shown.extend(log.lines().rev().take(LINES_PER_ERROR));
        shown.reverse();
    }
    shown
}

fn is_error(line: &str) -> bool {
    // When pytest aborts a run, it prints this after the name of the test that hangs.
    let is_timeout = line.contains("+ Timeout +");
    is_timeout || line.contains(" panicked at ") || line.starts_with("E  ") || line.starts_with("error")
}

fn print_list(records: &[Record], outcome: Outcome) {
    let listed = with_outcome(records, outcome);
    if !listed.is_empty() {
        eprintln!("\n== {}", outcome.word());
    }
    for record in listed {
        let separator = if record.reason.is_empty() { "" } else { ": " };
        eprintln!("{}{separator}{}", record.name, record.reason);
    }
}

fn print_omitted_tiers(selection: &Selection) {
    if !selection.has_tier(Tier::Quick) {
        eprintln!("not run: the quick tier (scripts/test)");
    }
    if !selection.has_tier(Tier::Ci) {
        eprintln!("not run: the second tier (scripts/test --ci)");
    }
    if !selection.has_tier(Tier::Long) {
        eprintln!("not run: the long tier (scripts/test --long)");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::selection::tests::selection;

    fn records(lines: &[&str]) -> Vec<Record> {
        lines.iter().map(|line| Record::parse(line).unwrap()).collect()
    }

    #[test]
    fn a_run_passes_only_with_a_test_and_without_a_failure() {
        assert!(check_passed(&records(&["passed\tunit\ta\t"])).is_ok());
        assert!(check_passed(&records(&["passed\tunit\ta\t", "failed\tunit\tb\t"])).is_err());
        assert!(check_passed(&[]).is_err());
    }

    #[test]
    fn a_skipped_test_fails_a_run_without_skips() {
        assert!(check_no_skips(&records(&["passed\tfaults\ta\t"])).is_ok());
        assert!(check_no_skips(&records(&["skipped\tfaults\ta\tneeds cgroups"])).is_err());
    }

    #[test]
    fn a_filter_that_matches_nothing_is_a_failure() {
        let selection = selection("unit python/test_serach").unwrap();
        let failures = unmatched_parts(&selection, &records(&["passed\tunit\ta\t"]));
        assert_eq!(failures.len(), 1);
        assert_eq!(failures[0].name, "python/test_serach");
    }

    #[test]
    fn each_filter_of_a_part_must_match() {
        for part in ["cluster", "python"] {
            let selection = selection(&format!("{part}/dns {part}/tsl")).unwrap();
            let failures = unmatched_parts(&selection, &records(&[&format!("passed\t{part}\t{part}/dns::a\t")]));
            assert_eq!(failures.len(), 1);
            assert_eq!(failures[0].name, format!("{part}/tsl"));
        }
    }

    #[test]
    fn an_excerpt_has_the_error_or_else_the_end() {
        let noise = "noise\n".repeat(100);
        let panicked = format!("{noise}thread 'a' panicked at a.rs:1:1:\nthe cause\n{noise}");
        assert_eq!(excerpt(&panicked)[1], "the cause");
        assert_eq!(excerpt(&format!("{noise}Killed")).last(), Some(&"Killed"));

        let hung = "test_a.py::test_b +++ Timeout +++";
        assert_eq!(excerpt(&format!("{noise}{hung}\n{panicked}"))[0], hung);
    }
}
