//! The macros that emit one engine's test, ignored if it can't run here.
//!
//! A procedural macro can't see this crate's features, or what its build script has found. So it
//! passes each test to one of these macros, as `NAME [IGNORE] [OTHER ATTRIBUTES] SIGNATURE AND BODY`.

/// Emits the test as it is.
#[doc(hidden)]
#[macro_export]
macro_rules! __test {
    ($name:ident [$($ignore:tt)*] [$($attributes:tt)*] $($rest:tt)*) => {
        #[::core::prelude::v1::test]
        $($ignore)*
        $($attributes)*
        fn $name() $($rest)*
    };
}

/// Emits a test whose engine isn't compiled. It fails if it is run with `--ignored`.
#[doc(hidden)]
#[macro_export]
macro_rules! __unavailable_test {
    ($reason:literal $name:ident $($rest:tt)*) => {
        #[::core::prelude::v1::test]
        #[ignore = $reason]
        fn $name() {
            ::core::panic!($reason)
        }
    };
}

#[cfg(feature = "sqlite")]
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlite_test {
    ($($test:tt)*) => { $crate::__test! { $($test)* } };
}

#[cfg(not(feature = "sqlite"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlite_test {
    ($($test:tt)*) => {
        $crate::__unavailable_test! { "enable alkstore-test's feature `sqlite`" $($test)* }
    };
}

#[cfg(all(unix, feature = "postgres", has_postgres))]
#[doc(hidden)]
#[macro_export]
macro_rules! __postgres_test {
    ($($test:tt)*) => { $crate::__test! { $($test)* } };
}

#[cfg(all(unix, feature = "postgres", not(has_postgres)))]
#[doc(hidden)]
#[macro_export]
macro_rules! __postgres_test {
    ($name:ident $ignore:tt $($rest:tt)*) => {
        $crate::__test! {
            $name [#[ignore = "Postgres not found: install it, or build with ALKSTORE_TEST_POSTGRES_BIN or ALKSTORE_TEST_POSTGRES_URL set"]] $($rest)*
        }
    };
}

#[cfg(all(unix, not(feature = "postgres")))]
#[doc(hidden)]
#[macro_export]
macro_rules! __postgres_test {
    ($($test:tt)*) => {
        $crate::__unavailable_test! { "enable alkstore-test's feature `postgres`" $($test)* }
    };
}

#[cfg(not(unix))]
#[doc(hidden)]
#[macro_export]
macro_rules! __postgres_test {
    ($($test:tt)*) => {
        $crate::__unavailable_test! { "alkstore-test only supports Postgres on Unix" $($test)* }
    };
}
