/* Linked into the static programs. A static glibc still loads the NSS modules that the host's nsswitch.conf names, and crashes
 * in those, because they were built for another glibc. "files" and "dns" are part of glibc itself. */
#include <nss.h>

__attribute__((constructor)) static void use_built_in_services(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("services", "files");
    __nss_configure_lookup("passwd", "files");
    __nss_configure_lookup("group", "files");
}
