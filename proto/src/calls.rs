//! A typed constant for each unary administrative call, such as [`content::DELETE_TAG`]. With these constants, a
//! request or a reply of the wrong type does not compile.

use std::marker::PhantomData;

/// A call that takes the message `Q` and returns the message `R`.
pub struct Call<Q, R> {
    /// The call's name, such as `Content/DeleteTag`.
    pub name: &'static str,
    messages: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Clone for Call<Q, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, R> Copy for Call<Q, R> {}

const fn call<Q, R>(name: &'static str) -> Call<Q, R> {
    Call {
        name,
        messages: PhantomData,
    }
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));
