//! Boxes the future of an `async fn`, so that only its own crate compiles it. See design decision 70.
//!
//! The macros of `async-trait` and `async-recursion` add a `where` clause for each reference. rustc reuses a proof
//! that a type is `Send` only between functions with equal clauses, so it would repeat the proofs many times.

use proc_macro::TokenStream;
use quote::{ToTokens as _, quote};
use syn::visit_mut::VisitMut;
use syn::{
    ItemFn, Receiver, ReceiverKind, ReturnType, TypeReference, parse_macro_input, parse_quote,
};

/// Gives all references among the arguments the lifetime of the future.
struct OneLifetime;

impl VisitMut for OneLifetime {
    fn visit_receiver_mut(&mut self, receiver: &mut Receiver) {
        if let ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| parse_quote!('future));
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference
            .lifetime
            .get_or_insert_with(|| parse_quote!('future));
    }
}

/// Turns an `async fn` without type parameters into a function that returns a boxed future, which is `Send`.
#[proc_macro_attribute]
pub fn boxed(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(function as ItemFn);
    let (signature, body) = (&mut function.sig, &mut function.block);
    for argument in &mut signature.inputs {
        OneLifetime.visit_fn_arg_mut(argument);
    }
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    signature.asyncness = None;
    signature.generics.params.insert(0, parse_quote!('future));
    signature.output =
        parse_quote!(-> std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'future>>);
    body.stmts = parse_quote!(Box::pin(async move #body));
    function.into_token_stream().into()
}
