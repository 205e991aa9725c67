FROM python:3.15-slim
COPY wheels /wheels
RUN pip install --no-cache-dir "$(echo /wheels/*.whl)[metrics,postgres]"
RUN useradd --uid 10001 shop && install --directory --owner=shop /data
WORKDIR /srv/shop
COPY shop.py .
USER shop
ENV EFFECTLOG_STORE=/data/orders.db
VOLUME /data
EXPOSE 8081
STOPSIGNAL SIGTERM
HEALTHCHECK --start-period=60s --interval=10s --timeout=2s CMD ["python", "-c", \
    "from http.client import *; c = HTTPConnection('127.0.0.1', 8081); c.request('GET', '/live'); \
    exit(c.getresponse().status != 200)"]
CMD ["effectlog", "worker", "shop", "--drain", "60", "--health", "0.0.0.0:8081"]
