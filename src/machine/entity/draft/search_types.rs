//! Records the registered types of search attributes whenever a step changes the attributes.
//!
//! # Contract
//! Histories and describe responses return each payload as the caller sent it, including its `type` metadata.
//! Visibility instead uses the type that is registered in the namespace. If the payload does not name the registered
//! type, that type is stored next to the attributes. The visibility record can therefore be derived from stored state
//! alone, without the namespace's current settings.

use alloc::sync::Arc;

use super::Draft;
use crate::validate::search_attributes::registered_types;

impl Draft<'_> {
    /// Updates the registered types of every run, and of the schedule, whose attributes this step may have changed.
    pub(super) fn record_search_types(&mut self) {
        for run_id in self.writing.keys() {
            let Some(run) = self.entity.runs.get_mut(run_id) else {
                continue;
            };
            if self
                .before
                .runs
                .get(run_id)
                .is_some_and(|before| Arc::ptr_eq(&before.fields, &run.fields))
            {
                continue;
            }
            let types = registered_types(
                run.fields.search_attributes.as_ref(),
                &run.fields.registered_types,
                self.ctx,
            );
            if types != run.fields.registered_types {
                Arc::make_mut(&mut Arc::make_mut(run).fields).registered_types = types;
            }
        }
        let Some(schedule) = &mut self.entity.schedule else {
            return;
        };
        let definition = &mut schedule.definition;
        if self
            .before
            .schedule
            .as_ref()
            .is_some_and(|before| Arc::ptr_eq(&before.definition, definition))
        {
            return;
        }
        let types = registered_types(
            definition.search_attributes.as_ref(),
            &definition.registered_types,
            self.ctx,
        );
        if types != definition.registered_types {
            Arc::make_mut(definition).registered_types = types;
        }
    }
}
