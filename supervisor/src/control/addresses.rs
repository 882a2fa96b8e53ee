//! Writes the address table. The work runs on the blocking pool, because the control thread also accepts guests.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use crate::endpoint::addresses::{AddressChanges, AddressTable, Addresses, TableState};

/// Interval at which a replaced table is checked for readers, none of which holds it across a wait.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The position of an update in a new table. An update that has neither mark may also change the current table.
#[derive(Debug, Clone, Copy)]
pub(super) struct TableMarks {
    pub(super) begins: bool,
    pub(super) ends: bool,
}

/// Applies the updates of one stream or file. Dropping it abandons a table that is not complete.
pub(super) struct AddressWriter<'a> {
    table: &'a AddressTable,
    /// The new table, from its first part until its last.
    incomplete: Option<Addresses>,
}

impl<'a> AddressWriter<'a> {
    pub(super) fn new(table: &'a AddressTable) -> Self {
        Self { table, incomplete: None }
    }

    /// Applies the changes that `convert` returns, given the current table. Cancelling this leaves that table as it is.
    pub(super) async fn apply(
        &mut self,
        marks: TableMarks,
        convert: impl FnOnce(&Addresses) -> AddressChanges + Send + 'static,
    ) {
        if marks.begins {
            free(self.incomplete.replace(Addresses::default()).map(Arc::new));
        }

        let current = self.table.load_full();
        let Some(mut next) = self.incomplete.take() else {
            let mut next = run_blocking(move || current.changed_by(convert(&current))).await;
            if marks.ends || next.state == TableState::Absent {
                next.state = TableState::Complete;
            }

            // Freeing the previous version costs no more than the update, because they share all other entries.
            self.table.publish(next);
            return;
        };

        let next = run_blocking(move || {
            next.apply(convert(&current), &current);
            if marks.ends { current.replaced_by(next) } else { next }
        });

        if marks.ends {
            free(Some(self.table.publish(next.await)));
        } else {
            self.incomplete = Some(next.await);
        }
    }

    /// Notes whether the source sends a table. If not, any previous one is dropped, since nothing would update it.
    pub(super) fn set_expects_table(&self, expects_table: bool) {
        if expects_table {
            self.table.expect_table();
        } else {
            free(Some(self.table.publish(self.table.load().cleared())));
        }
    }
}

impl Drop for AddressWriter<'_> {
    fn drop(&mut self) {
        free(self.incomplete.take().map(Arc::new));
    }
}

/// Frees a whole table on the blocking pool. Its last reader would otherwise do that, and stall a data thread.
fn free(table: Option<Arc<Addresses>>) {
    let Some(mut table) = table else { return };
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

    runtime.spawn_blocking(move || {
        while let Err(shared) = Arc::try_unwrap(table) {
            table = shared;
            std::thread::sleep(READER_POLL_INTERVAL);
        }
    });
}

async fn run_blocking(build: impl FnOnce() -> Addresses + Send + 'static) -> Addresses {
    match spawn_blocking(build).await {
        Ok(addresses) => addresses,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}
