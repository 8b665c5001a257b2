//! Rewrites a filter before it is sent to the shards, to add facts that they do not know, such as which task queues
//! have no workers.

use bristlecone_proto::record::Visibility;

use super::{Attribute, Check, Condition, Filter, NO_WORKER, Value, WAITING_FOR, evaluate};

/// [`Filter::shortened_for`] keeps lists of up to this many values.
const SHORT_LIST_VALUES: usize = 32;

impl Filter {
    /// Replaces each test of [`NO_WORKER`] by a test of [routed values](routed_value). Each entry of `unserved` is a
    /// value of [`WAITING_FOR`] and a version that has no worker on that queue.
    pub fn with_unserved(&self, unserved: &[(String, String)]) -> Self {
        self.replace_tests(&|attribute, check| {
            (attribute.name == NO_WORKER).then(|| {
                let passing = unserved
                    .iter()
                    .filter(|(queue, _)| check.passes(&Value::Text(queue.clone())));
                // An `IN` list cannot be empty, so add "none", which no run has.
                let values = passing
                    .map(|(queue, version)| routed_value(queue, version))
                    .chain(["none".into()]);
                let attribute = Attribute {
                    name: WAITING_FOR.into(),
                    kind: attribute.kind,
                };
                Condition::Test(attribute, Check::any_of(values.map(Value::Text).collect()))
            })
        })
    }

    /// Drops from long `IN` lists the values that `run` does not have. The result matches the run exactly if this
    /// filter does, as long as those attributes keep their values.
    pub fn shortened_for(&self, run: &Visibility) -> Self {
        self.replace_tests(&|attribute, check| match check {
            Check::In(listed) if listed.len() > SHORT_LIST_VALUES && attribute.name != WAITING_FOR => {
                let own = evaluate::values(&attribute.name, attribute.kind, run).into_iter();
                // Keep one listed value in any case, because a list cannot be empty.
                let kept = own.filter(|value| check.passes(value)).chain(listed.first().cloned());
                Some(Condition::Test(attribute.clone(), Check::any_of(kept.collect())))
            }
            _ => None,
        })
    }

    fn replace_tests(&self, replace: &Replace<'_>) -> Self {
        let condition = self.condition.as_ref().map(|condition| replace_in(condition, replace));
        Self {
            condition,
            group_by: self.group_by,
            order_by: self.order_by.clone(),
            now: self.now,
        }
    }
}

/// Returns the *routed value*: the internal value of [`WAITING_FOR`] for the tasks of `queue` that go to the deployment
/// `version`. `queue` is an ordinary value of that attribute, such as `Activity:QUEUE`. It begins with the version's
/// length, because both names may contain any character.
pub fn routed_value(queue: &str, version: &str) -> String {
    format!("{}:{version}{queue}", version.len())
}

/// Returns the version and the queue of a [`routed_value`], or `None` for any other value.
pub fn split_routed_value(value: &str) -> Option<(&str, &str)> {
    let (length, rest) = value.split_once(':')?;
    rest.split_at_checked(length.parse().ok()?)
}

/// Returns the replacement of a test, or `None` to keep it.
type Replace<'a> = dyn Fn(&Attribute, &Check) -> Option<Condition> + 'a;

fn replace_in(condition: &Condition, replace: &Replace<'_>) -> Condition {
    let each = |parts: &[Condition]| parts.iter().map(|part| replace_in(part, replace)).collect();
    match condition {
        Condition::And(all) => Condition::And(each(all)),
        Condition::Or(any) => Condition::Or(each(any)),
        Condition::Not(inner) => Condition::Not(Box::new(replace_in(inner, replace))),
        Condition::Test(attribute, check) => replace(attribute, check).unwrap_or_else(|| condition.clone()),
    }
}
