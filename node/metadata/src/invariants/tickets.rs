//! Tickets and sessions.

use super::Checker;
use crate::apply::ANSWERS_PER_SESSION;
use crate::command::TicketKind;
use crate::ids::{LogTime, NodeId, TicketId};
use crate::key::{self, Table};
use crate::record::{AnswerRecord, RedeemedTokenRecord, SessionRecord, TicketRecord};
use crate::scan;
use crate::view::ViewError;

pub(super) fn check(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    tickets(checker)?;
    // Nothing else is tied to them, but they must be readable.
    checker.each_record::<RedeemedTokenRecord>(Table::RedeemedToken, |_, _, _, _| Ok(()))?;
    sessions(checker)
}

fn tickets(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<TicketRecord>(Table::Ticket, |checker, key, mut parts, ticket| {
        let id = TicketId::from_u64(parts.number()?);
        let is_past = id.index() <= checker.view.applied();
        checker.expect(
            is_past,
            "a ticket is recorded as opened by a log entry that has not been applied",
            key,
        );
        checker.expect(
            ticket.uses > 0,
            "a ticket is still open, but has no uses left",
            key,
        );
        let listed = key::ticket_expiry(ticket.expires_at, id);
        checker.expect_key(&listed, "a ticket is missing from the expiry schedule", key)?;
        let is_listed = scan::exists(checker.view, &key::export(id))?;
        let agrees = is_listed == (ticket.kind == TicketKind::Export);
        checker.expect(
            agrees,
            "the list of exports lacks an export ticket, or contains a ticket of another kind",
            key,
        );
        Ok(())
    })?;
    checker.each(Table::Export, |checker, key, mut parts| {
        let id = TicketId::from_u64(parts.number()?);
        checker.expect_key(
            &key::ticket(id),
            "the list of exports contains a ticket that is not open",
            key,
        )
    })?;
    checker.each(Table::TicketExpiry, |checker, key, mut parts| {
        let (at, id) = (
            LogTime(parts.number()?),
            TicketId::from_u64(parts.number()?),
        );
        let ticket: Option<TicketRecord> = checker.load(&key::ticket(id))?;
        let holds = ticket.is_some_and(|ticket| ticket.expires_at == at);
        checker.expect(
            holds,
            "the expiry schedule contains a ticket that does not exist or expires at a different \
             time",
            key,
        );
        Ok(())
    })
}

fn sessions(checker: &mut Checker<'_>) -> Result<(), ViewError> {
    checker.each_record::<SessionRecord>(Table::Session, |checker, key, mut parts, session| {
        let (node, boot) = (NodeId(parts.number()?), parts.number()?);
        let listed = key::session_due(session.due_at, node, boot);
        checker.expect_key(
            &listed,
            "a request session is missing from the cleanup schedule",
            key,
        )?;
        let has_answer = scan::first_key(checker.view, &key::answers_of(node, boot))?.is_some();
        let agrees = has_answer != session.is_retired;
        checker.expect(
            agrees,
            "an active request session has no stored response, or a retired session still has a \
             stored response",
            key,
        );
        Ok(())
    })?;
    checker.each(Table::SessionDue, |checker, key, mut parts| {
        let at = LogTime(parts.number()?);
        let (node, boot) = (NodeId(parts.number()?), parts.number()?);
        let session: Option<SessionRecord> = checker.load(&key::session(node, boot))?;
        let holds = session.is_some_and(|session| session.due_at == at);
        checker.expect(
            holds,
            "the cleanup schedule contains a request session that does not exist or is due at a \
             different time",
            key,
        );
        Ok(())
    })?;
    checker.each_record::<AnswerRecord>(Table::Answer, |checker, key, mut parts, answer| {
        let (node, boot, slot) = (NodeId(parts.number()?), parts.number()?, parts.number()?);
        let in_place = answer.sequence % ANSWERS_PER_SESSION == slot;
        checker.expect(
            in_place,
            "a stored response is in the wrong slot for its sequence number",
            key,
        );
        let session: Option<SessionRecord> = checker.load(&key::session(node, boot))?;
        let holds =
            session.is_some_and(|session| !session.is_retired && answer.sequence > session.floor);
        checker.expect(
            holds,
            "a stored response belongs to no active request session, or should already have been \
             discarded",
            key,
        );
        let is_past = answer.outcome.index <= checker.view.applied();
        checker.expect(
            is_past,
            "a stored response comes from a log entry that has not been applied",
            key,
        );
        Ok(())
    })
}
