//! The file tree of the image, as its user.
