# Two static programs, their licences and an empty data directory. Build it with deploy/build/image.
FROM scratch
COPY argosy clusterctl /
COPY licences /usr/share/doc/argosy
# Not root: a volume takes over this owner; a directory mounted from the host has to belong to 65532.
COPY --chown=65532:65532 data /data
# For the cluster's secret, on a volume that the nodes of one machine share or a mount of a file.
COPY --chown=65532:65532 data /cluster
USER 65532:65532
ENV ARGOSY_IN_CONTAINER=1 \
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/ \
    ARGOSY__NODE__DATA_DIR=/data \
    ARGOSY__HTTP__LISTEN=0.0.0.0:5000 \
    ARGOSY__GRPC__LISTEN=0.0.0.0:5100
VOLUME /data
EXPOSE 5000 5100
STOPSIGNAL SIGTERM
ENTRYPOINT ["/argosy"]
CMD ["serve"]
