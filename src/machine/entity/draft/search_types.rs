//! Records the registered types of search attributes whenever a step changes the attributes.
//!
//! # Contract
//! Histories and descriptions return each payload as the caller sent it, including its `type` metadata. Visibility
//! uses the registered type. That type is stored next to the attributes (only where the payload disagrees), so
//! the visibility record stays a function of stored state and does not depend on the namespace's current settings.

use alloc::sync::Arc;

use super::Draft;
use crate::validate::search_attributes::registered_types;

impl Draft<'_> {
    /// Updates the registered types of every run, and of the schedule, whose attributes this step may have changed.
    pub(super) fn record_search_types(&mut self) {
        for run_id in self.writing.keys() {
            let Some(run) = self.entity.runs.get_mut(run_id) else { continue };
            if self.before.runs.get(run_id).is_some_and(|before| Arc::ptr_eq(&before.fields, &run.fields)) {
                continue;
            }
            let types = registered_types(run.fields.search_attributes.as_ref(), &run.fields.registered_types, self.ctx);
            if types != run.fields.registered_types {
                Arc::make_mut(&mut Arc::make_mut(run).fields).registered_types = types;
            }
        }
        let Some(schedule) = &mut self.entity.schedule else { return };
        let definition = &mut schedule.definition;
        if self.before.schedule.as_ref().is_some_and(|before| Arc::ptr_eq(&before.definition, definition)) {
            return;
        }
        let types = registered_types(definition.search_attributes.as_ref(), &definition.registered_types, self.ctx);
        if types != definition.registered_types {
            Arc::make_mut(definition).registered_types = types;
        }
    }
}
