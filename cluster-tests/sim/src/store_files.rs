//! A machine's state store and its replacement, as a repair sees them.

use std::io;
use std::sync::{Arc, Weak};

use bristlecone_node::StoreFiles;
use bristlecone_storage::state::{self, StateStore};

use super::node::SimNode;

/// The stores of a machine. The reference is weak because the machine owns the running node.
#[derive(Debug)]
pub struct ModelFiles(pub Weak<SimNode>);

impl ModelFiles {
    /// Returns the machine, unless it has lost power.
    fn machine(&self) -> io::Result<Arc<SimNode>> {
        self.0
            .upgrade()
            .filter(|node| node.has_power())
            .ok_or_else(|| io::Error::other("the power is off"))
    }
}

impl StoreFiles for ModelFiles {
    fn open(&self) -> state::Result<Arc<dyn StateStore>> {
        Ok(self.machine().map_err(io_error)?.store())
    }

    fn open_read_only(&self) -> state::Result<Arc<dyn StateStore>> {
        self.open()
    }

    fn missing_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn open_replacement(&self) -> state::Result<Arc<dyn StateStore>> {
        let node = self.machine().map_err(io_error)?;
        let store = node
            .replacement
            .lock()
            .get_or_insert_with(|| Arc::new(SimNode::fresh_store(&node.disk)))
            .clone();
        Ok(store)
    }

    fn remove_replacement(&self) -> io::Result<()> {
        *self.machine()?.replacement.lock() = None;
        Ok(())
    }

    fn discard(&self) -> io::Result<()> {
        let node = self.machine()?;
        node.set_store(SimNode::fresh_store(&node.disk));
        Ok(())
    }

    fn move_replacement(&self) -> io::Result<()> {
        let node = self.machine()?;
        if let Some(replacement) = node.replacement.lock().take() {
            node.set_store(replacement.durable_copy());
        }
        Ok(())
    }
}

fn io_error(error: io::Error) -> state::Error {
    state::Error::Io(error.to_string())
}
