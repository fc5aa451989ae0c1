//! Streams a complete tag list or catalog that is longer than one page, for clients that do not follow the `Link`
//! header.
//!
//! Each batch is read from the current state, so a slow client does not keep a database snapshot open. As with
//! pagination, a name that exists during the whole request is listed exactly once.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use metadata::pattern::RepositoryPattern;
use metadata::query;
use oci::RepositoryName;

use crate::{Caller, ListPage, Registry, Result, SMALL_BODY_BYTES};

/// The closing bytes of the JSON document of a tag list or catalog.
const END: &[u8] = b"]}";
/// The size of the longest possible name in a JSON list, including its quotes and comma.
const ENTRY_MAX_BYTES: usize = 258;

/// The list to stream.
#[derive(Clone, Debug)]
pub enum Listed {
    /// The tags of a repository.
    Tags(RepositoryName),
    /// The repositories that match any of the patterns, or all repositories if this is `None`.
    Catalog(Option<Vec<RepositoryPattern>>),
}

impl Registry {
    /// Returns a JSON stream with the names on the page `first`, followed by all remaining names of the list.
    ///
    /// # Errors
    /// Returns `Overloaded` if no memory is available. The stream yields `Internal` if the state cannot be read.
    pub async fn whole_list(
        self: &Arc<Self>,
        caller: &Caller,
        listed: Listed,
        first: ListPage,
    ) -> Result<impl Stream<Item = Result<Bytes>> + Send + use<>> {
        let transfer = self.memory.transfer(usize::MAX, caller.deadline).await?;
        let start = first.body.slice(..first.body.len() - END.len());
        let start = self.memory.hold(start)?;
        let list = Arc::new((self.clone(), listed, transfer));
        let rest = stream::try_unfold(first.last, move |after| {
            let list = list.clone();
            async move {
                let (registry, listed, transfer) = &*list;
                let Some(after) = after else { return Ok(None) };
                let allowance = transfer.next(SMALL_BODY_BYTES).await;
                let mut names = registry.names_after(listed, &after)?;
                // No escaping is needed, because tags and repository names cannot contain any character that JSON
                // escapes.
                let entries = names.iter().flat_map(|name| [",\"", name, "\""]);
                let batch = match entries.collect::<String>() {
                    none if none.is_empty() => Bytes::from_static(END),
                    batch => allowance.attach(batch.into()),
                };
                Ok(Some((batch, names.pop())))
            }
        });
        Ok(stream::iter([Ok(start)]).chain(rest))
    }

    fn names_after(&self, listed: &Listed, after: &str) -> Result<Vec<String>> {
        let limit = SMALL_BODY_BYTES / ENTRY_MAX_BYTES;
        let names = self.look(|view| {
            Ok(match listed {
                Listed::Tags(repository) => {
                    let tags = query::tags(view, repository, Some(after), limit)?;
                    tags.iter().flatten().map(ToString::to_string).collect()
                }
                Listed::Catalog(patterns) => {
                    let names = match patterns {
                        Some(patterns) => {
                            query::matching_repositories(view, patterns, Some(after), limit)?
                        }
                        None => query::repositories(view, Some(after), limit)?,
                    };
                    names.iter().map(ToString::to_string).collect()
                }
            })
        });
        Ok(names?.value)
    }
}
