//! Replaces ring in the fuzz targets: a message's signature is its SHA-256, whatever the key.
//!
//! The private keys of the test vectors don't exist any more, so only this lets a target sign a changed request for
//! PayPal, SNS, Pub/Sub and SendGrid. It also saves building ring's C code.

pub mod signature {
    use sha2::{Digest, Sha256};

    pub struct RsaParameters;

    pub static ECDSA_P256_SHA256_ASN1: RsaParameters = RsaParameters;
    pub static RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY: RsaParameters = RsaParameters;
    pub static RSA_PKCS1_2048_8192_SHA256: RsaParameters = RsaParameters;

    pub struct Mismatch;

    pub struct UnparsedPublicKey<B>(pub B);

    impl<B> UnparsedPublicKey<B> {
        pub fn new(_: &RsaParameters, key: B) -> Self {
            Self(key)
        }

        pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<(), Mismatch> {
            verify(message, signature)
        }
    }

    pub struct RsaPublicKeyComponents<B> {
        pub n: B,
        pub e: B,
    }

    impl<B> RsaPublicKeyComponents<B> {
        pub fn verify(&self, _: &RsaParameters, message: &[u8], signature: &[u8]) -> Result<(), Mismatch> {
            verify(message, signature)
        }
    }

    fn verify(message: &[u8], signature: &[u8]) -> Result<(), Mismatch> {
        if Sha256::digest(message).as_slice() == signature { Ok(()) } else { Err(Mismatch) }
    }
}
