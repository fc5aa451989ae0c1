//! Streams a tag list or the catalog that is longer than a page, for clients that do not follow `Link`.
//!
//! Each batch is read from the state of that moment, so no snapshot is held for a slow client. As with paging, a name
//! that exists throughout is listed exactly once.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use metadata::pattern::RepositoryPattern;
use metadata::query;
use oci::RepositoryName;

use crate::{Caller, ListPage, Registry, Result, SMALL_BODY_BYTES};

/// How the JSON of every page ends.
const END: &[u8] = b"]}";
/// The longest name, with quotes and comma.
const ENTRY_MAX_BYTES: usize = 258;

/// Which list.
#[derive(Clone, Debug)]
pub enum Listed {
    /// The tags of a repository.
    Tags(RepositoryName),
    /// The repositories that match any of the patterns; `None`: all.
    Catalog(Option<Vec<RepositoryPattern>>),
}

impl Registry {
    /// The JSON of `first`, continued to the end of its list.
    ///
    /// # Errors
    /// `Overloaded`; in the stream `Internal`, when the state cannot be read.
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
                // The grammars of tags and repositories allow nothing that JSON escapes.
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
