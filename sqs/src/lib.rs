//! Einmal for Amazon SQS.
